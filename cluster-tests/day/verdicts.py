"""Judges what was observed. These functions do no I/O."""
import statistics
import time
from collections import namedtuple

OK, FAIL, NOT_JUDGED = "ok", "FAIL", "not judged"
Verdict = namedtuple("Verdict", "result name figures details")

# A gateway's list of 10,000 closed sessions must be full before the two quarters that are compared.
MIN_SECONDS_FOR_LEVELS = 90 * 60
MAX_GROWTH = 0.1
# Growth that is too small to tell from noise, in each quantity's unit.
NOISE = {"memory": 1024, "descriptors": 5, "files": 256, "rows": 10, "old processes": 4}
UNITS = {"memory": " KiB", "files": " KiB"}


def judge(name, figures, failures, notes=()):
    return Verdict(FAIL if failures else OK, name, figures, [*failures, *notes])


def describe(error):
    return f"{time.strftime('%T', time.localtime(error[0]))} {error[1][:600]}"


def judge_errors(name, errors, figures=""):
    """`errors` holds pairs of a Unix time and a text."""
    return judge(name, f"{len(errors)}{figures}", [describe(error) for error in sorted(errors)[:20]])


def judge_minimums(name, counts, minimums):
    failures = [f"{key}: {counts.get(key, 0)}, expected at least {minimum}"
                for key, minimum in minimums.items() if counts.get(key, 0) < minimum]
    fewest = min(minimums, key=lambda key: counts.get(key, 0) / minimums[key])
    return judge(name, f"{sum(counts.get(key, 0) for key in minimums)} by {len(minimums)}; closest to its minimum: "
                       f"{fewest} with {counts.get(fewest, 0)} of {minimums[fewest]}", failures)


def judge_notifications(notifications, is_explained):
    """A page always fails. A ticket fails unless `is_explained` accepts its labels."""
    failures, notes = [], []
    firing = [one for one in notifications if one.status == "firing"]
    for one in firing:
        text = describe((one.time, f"{one.receiver} {one.labels}: {one.annotations.get('description')}"))
        if one.receiver == "ticket" and is_explained(one.labels):
            notes.append(f"allowed: {one.labels['alertname']} for {one.labels.get('resource')}")
        else:
            failures.append(text)

    pages = sum(one.receiver != "ticket" for one in firing)
    return judge("notifications", f"{pages} pages, {len(firing) - pages} tickets", failures, sorted(set(notes)))


def find_quarter_median(samples, seconds, quarter):
    values = [value for at, value in samples if (quarter - 1) * seconds / 4 <= at <= quarter * seconds / 4]
    return statistics.median(values) if values else None


def judge_levels(quantity, series, seconds, required=()):
    """Compares the median of the last quarter with that of the third, for each subject that lasted from the first.

    `required` names the subjects that must have lasted, so that restarts cannot leave nothing to judge.
    """
    failures, notes, lasted = [], [], set()
    for subject, samples in sorted(series.items()):
        before, after = find_quarter_median(samples, seconds, 3), find_quarter_median(samples, seconds, 4)
        if samples[0][0] > seconds / 4 or before is None or after is None:
            continue

        lasted.add(subject)
        text = f"{subject} {before:.0f} -> {after:.0f}{UNITS.get(quantity, '')}"
        if after - before > max(before * MAX_GROWTH, NOISE[quantity]):
            failures.append(f"still grows: {text}")
        else:
            notes.append(text)
    failures += [f"{subject} did not last from the first quarter" for subject in required if subject not in lasted]

    verdict = judge(f"level of {quantity}", f"{len(lasted)} compared", failures, [", ".join(notes)])
    return verdict if seconds >= MIN_SECONDS_FOR_LEVELS else verdict._replace(result=NOT_JUDGED)


def find_table_bounds(work, groups, agents):
    """Returns the most rows, and the reason, for each table whose shortest retention is longer than a run."""
    # Each group has its own customer and one registration token.
    all_groups = groups + work["prospects"]
    return {
        "audit": (work["commands"] + 2 * (agents + work["prospects"]),
                  "kept for a day: one for each command, two for each enrollment"),
        "lease_audit": (2 * work["leases"], "kept for 7 days: two for each lease"),
        "events": (work["commands"] + 2 * work["restarts"],
                   "kept for 7 days: one for each command, two for each hot restart"),
        "idempotency_keys": (work["commands"], "kept for a day: one for each command"),
        "revoked_credentials": (work["commands"], "kept until the credential expires, if ever: one for each command"),
        "config_history": (min(work["commands"], 100 * groups), "one for each command, and 100 for each group"),
        "agents": (agents + work["prospects"], "revoked agents are kept: one for each enrollment"),
        "customers": (all_groups, "deleted customers are kept: one for each that was created"),
        "groups": (all_groups, "deleted groups are kept: one for each that was created"),
        "tokens": (all_groups, "revoked registration tokens are kept: one for each that was created"),
        "daily_usage": (2 * all_groups, "kept for 400 days: one for each customer and date"),
        "ports": (2768 + work["commands"], "never deleted: one for each dedicated port and each resource"),
    }


def judge_bounds(name, series, bounds):
    """Compares each subject's highest value with its bound."""
    failures, notes = [], []
    for subject, (bound, reason) in bounds.items():
        highest = max(value for _, value in series[subject])
        text = f"{subject}: {highest} of at most {bound} ({reason})"
        if highest > bound:
            failures.append(f"too large: {text}")
        else:
            notes.append(text)
    return judge(name, f"{len(bounds)} compared", failures, notes)
