"""What a case can do and expect, and how it is judged."""
import time
from collections import namedtuple
from dataclasses import dataclass, field
from typing import Callable

import targets
from callers import Caller, get, query, send
from deployment import Site
from system import Failure, clock, minutes, require, wait_for

# A kind of resource: its target's handler, a request that it serves, and the flags that create it.
Service = namedtuple("Service", "kind handler request flags", defaults=[()])
TCP = Service("tcp", targets.commands, send("PING"))
HTTP = Service("http", targets.web(), get(200), ["--http=on"])
POSTGRES = Service("postgres", None, query(), ["--postgres=user=app,password=secret:{name},database=postgres"])

# An alert: what it is about (a "resource", a "site" or the "service"), and after how many minutes it is due.
Alert = namedtuple("Alert", "receiver name scope minutes")
NO_GATEWAY = Alert("page", "WarrenNoGatewayReady", "service", 2)
STORE_UNAVAILABLE = Alert("page", "WarrenStoreUnavailable", "service", 3)
GATEWAY_CRITICAL = Alert("page", "WarrenGatewayCritical", "service", 3)
SITE_DOWN = Alert("page", "WarrenSiteDown", "site", 3)
RESOURCE_DOWN = Alert("page", "WarrenResourceDown", "resource", 3)
SITE_AT_RISK = Alert("ticket", "WarrenSiteAtRisk", "site", 5)
SITE_DEGRADED = Alert("ticket", "WarrenSiteDegraded", "site", 5)
SITE_NEEDS_ATTENTION = Alert("ticket", "WarrenSiteNeedsAttention", "site", 15)
RESOURCE_WARNING = Alert("ticket", "WarrenResourceWarning", "resource", 15)
RESOURCE_ERRORS = Alert("ticket", "WarrenResourceErrors", "resource", 5)
TOKEN_EXPIRING = Alert("ticket", "WarrenTokenExpiring", "service", 1)
GATEWAY_WARNING = Alert("ticket", "WarrenGatewayWarning", "service", 5)
GATEWAY_NOT_SCRAPED = Alert("ticket", "WarrenGatewayNotScraped", "service", 5)
NOTIFICATIONS_FAILING = Alert("ticket", "WarrenNotificationsFailing", "service", 15)
LOG_ENTRIES_DROPPED = Alert("ticket", "WarrenLogEntriesDropped", "service", 1)

# Beyond the rules' own delays: Alertmanager's group_wait, and the timers in Warren that the speed does not shorten.
SLACK_MINUTES, SLACK_SECONDS = 2, 45
# The longest that a rule remembers a fault, plus Alertmanager's group_interval.
RESOLVE_MINUTES = 15 + 5


@dataclass
class Case:
    name: str
    script: Callable
    is_outage: bool
    # Whether --quick runs it.
    quick: bool = False
    # How its callers authenticate. See Caller.
    access: str = "token"
    # The arguments for a Site of its own. By default, it has one resource in a shared group.
    own_site: dict | None = None
    # The customer of its own site, if it changes what the other cases' customers must keep.
    customer: str | None = None
    # Returns the gateway settings for a deployment of its own, which it needs if it affects every site.
    own_deployment: Callable | None = None
    # The tickets that it may raise without expecting them.
    allows: tuple = ()
    # Whether a healthy case may lower its group's availability, because callers do fail for a while.
    interrupts: bool = False

    expected: list = field(default_factory=list)
    callers: list = field(default_factory=list)
    notes: list = field(default_factory=list)
    failures: list = field(default_factory=list)
    results_before_restart: list = field(default_factory=list)
    has_waited: bool = False

    def run(self, deployment, site, wait_for_restart):
        """`site` is a shared one, or None. `wait_for_restart` returns after the gateways have restarted."""
        self.deployment, self.wait_for_restart = deployment, wait_for_restart
        try:
            customer = self.customer or ("globex" if self.is_outage else "acme")
            self.site = site or Site(deployment, f"{customer}/{self.name}", **self.own_site)
            self.script(self)
            if self.is_outage:
                self.expect_recovery()
            else:
                self.expect_answers()
        except Exception as error:
            self.failures.append(str(error) if isinstance(error, Failure) else repr(error))

        # The other cases wait for this one.
        if not self.has_waited and not self.own_deployment:
            wait_for_restart()

    def publish(self, service, *flags, target=None, works=True):
        """Creates a resource and a caller, which become `self.resource`, `self.target` and `self.caller`."""
        self.resource = f"{self.name}-{len(self.callers) + 1}" if self.callers else self.name
        self.target = target or (targets.Server(service.handler) if service.handler else self.deployment.store)
        if any("secret:{name}" in flag for flag in service.flags) and works:
            self.site.set_secret(self.resource, targets.PASSWORD, self.target)

        port = next(targets.PORTS)
        self.site.cli("resources", "create", self.resource, f"--target=127.0.0.1:{self.target.port}",
                      f"--listen={port}", "--callers=open" if self.access == "open" else "--callers=token",
                      *(flag.format(name=self.resource) for flag in service.flags), *flags, check=works)
        self.caller = Caller(self.deployment, f"{self.site.group}/{self.resource}", service.kind, port, self.access)
        self.callers.append(self.caller)

        if works:
            wait_for("a first answer", lambda: self.caller.call(service.request))
            self.caller.results.clear()

    def serve(self, service, *flags, every=2, **options):
        """Publishes a resource, and returns once it has served steady traffic for several scrapes."""
        self.publish(service, *flags, **options)
        self.caller.repeat(service.request, every=every)
        time.sleep(minutes(1))
        wait_for("steady answers", lambda: self.caller.results[-3:] == [True] * 3)
        self.caller.results.clear()

    def expect(self, alert, says="", callers_fail=None, **labels):
        """Waits for a notification whose description contains `says`. By default, callers must fail for a page only."""
        if alert.scope != "service":
            labels = self.site.labels | labels
        if alert.scope == "resource":
            labels["resource"] = self.resource
        labels["alertname"] = alert.name
        self.expected.append(labels)

        started, timeout = time.time(), minutes(alert.minutes + SLACK_MINUTES) + SLACK_SECONDS
        notification = wait_for(alert.name, lambda: self.notifications(labels), timeout)[0]
        self.notes.append(f"{alert.name} after {max(0, notification.time - started) / minutes(1):.1f}m")

        # These faults do not stop the case, so that it still shows whether the alert lasts and resolves.
        description = notification.annotations.get("description", "")
        if notification.receiver != alert.receiver:
            self.failures.append(f"{alert.name} went to {notification.receiver}")
        if str(says) not in description:
            self.failures.append(f"{alert.name} does not say {says!r}: {description}")

        results = self.caller.results
        if alert.receiver == "page" if callers_fail is None else callers_fail:
            require(results.count(False) >= 3, "callers did not fail")
        else:
            require(any(results[-3:]), "callers failed")

    def expect_through_restart(self, *args, **options):
        self.expect(*args, **options)
        self.expect_restart_changes_nothing()

    def expect_restart_changes_nothing(self):
        """Requires all of the case's alerts to outlast a restart of the gateways."""
        self.has_waited = True
        self.wait_for_restart()
        self.expect_still_firing()

    def expect_still_firing(self):
        # Prometheus is asked, because Alertmanager hides a gap that is shorter than its group_interval.
        for labels in self.expected:
            selector = ",".join(f'{name}="{value}"' for name, value in labels.items())
            since = self.notifications(labels)[0].time
            if gaps := self.deployment.prometheus.query(f'absent(ALERTS{{alertstate="firing",{selector}}})', since):
                at = clock(gaps[0]["values"][0][0])
                self.failures.append(f"{labels['alertname']} stopped firing at {at}, before the repair")

    def expect_recovery(self):
        caller, started = self.caller, time.time()
        if not caller.is_stopped:
            caller.results.clear()
            wait_for("answers after the repair", lambda: any(caller.results))

        for labels in self.expected:
            wait_for(f"{labels['alertname']} to resolve", lambda: self.notifications(labels)[-1].status == "resolved",
                     minutes(RESOLVE_MINUTES) + SLACK_SECONDS)
        self.notes.append(f"resolved after {(time.time() - started) / minutes(1):.1f}m")

    def expect_answers(self):
        """Judges a healthy case by its traffic until the gateways restart, which ends sessions."""
        self.has_waited = True
        self.wait_for_restart()

        results = self.results_before_restart
        self.notes.append(f"{sum(results)} of {len(results)} answers as expected")
        require(any(results), "no request got the expected answer")
        # A busy machine times a few requests out.
        require(self.interrupts or results.count(False) <= 1 + len(results) / 10, "too many unexpected answers")

    def notifications(self, labels):
        return [one for one in self.deployment.alertmanager.notifications if labels.items() <= one.labels.items()]

    def expects(self, labels):
        return any(expected.items() <= labels.items() for expected in self.expected)

    def owns(self, labels):
        """Whether an alert of the case's deployment is about this case."""
        if self.own_deployment or self.expects(labels):
            return True
        subjects = [labels.get(label, "").split("/")[-1] for label in ("group", "resource", "name")]
        return self.name in subjects

    def check_notifications(self):
        """At the end of the run: each expected alert has fired once, and nothing else has."""
        for labels in self.expected:
            statuses = [one.status for one in self.notifications(labels)]
            if statuses.count("firing") > 1:
                self.failures.append(f"{labels['alertname']} was sent as {', '.join(statuses)}")

        for one in self.notifications({}):
            if one.status == "resolved" or not self.owns(one.labels):
                continue
            if one.labels["alertname"] in [alert.name for alert in self.allows]:
                self.notes.append(f"{one.labels['alertname']} (allowed)")
            elif not self.expects(one.labels):
                self.failures.append(f"unexpected {describe(one)}")


def describe(notification):
    description = notification.annotations.get("description")
    return f"{notification.receiver} at {clock(notification.time)}: {notification.labels}: {description}"
