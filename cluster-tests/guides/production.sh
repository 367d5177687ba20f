# shellcheck shell=bash
# shellcheck disable=SC2154 # `scratch` is from machines.sh.
# Follows the production guide, and then the pages whose examples continue from it.
. cluster-tests/guides/network.sh

prepare_hosts gateway-1 gateway-2 store monitor

step 'databases and files'
start_postgres store warren store-secret warren
start_postgres db app site-secret shop
start_mariadb db app site-secret
for name in workstation monitor; do git ls-files sdk grafana | tar -cT - | on "$name" tar -xC /root; done
echo store-secret | append workstation /root/store.password
echo site-secret | append workstation /root/db.password
append workstation /root/corp-ca.pem <"$scratch/ca.crt"
# Alertmanager does not start on a host without a private address.
on monitor ip addr add 10.0.3.9/32 dev eth0
hand_over

group_is() { in_shell workstation 'warren groups status acme/site-1' | grep "^state  *$1"; }

open_page docs/guides/production.md
run workstation 'umask 077'
for file in operator.key store.password; do copy workstation "$file" gateway-1 gateway-2; done
for name in gateway-1 gateway-2; do run "$name" 'warren gateway install'; done
repeat 300 gateway-2 'warren gateway doctor'
copy gateway-1 /var/lib/warren/gateway/admin.token workstation
repeat 30 workstation 'warren gateways list'

run workstation 'warren customers create'
run workstation 'warren tokens create'
for file in install-agent.sh site.key; do copy workstation "$file" agent-1 agent-2; done
for name in agent-1 agent-2; do run "$name" 'sh install-agent.sh'; done
repeat 60 workstation 'warren status'

run workstation 'warren secrets set'
run workstation 'warren resources create'
run workstation 'warren site-key show'
save workstation 'import psycopg' /root/query.py
save workstation 'import pg' /root/query.mjs
with_internet workstation 'pip install'
in_shell workstation '. venv/bin/activate'
with_internet workstation 'npm install'
for program in 'python query.py' 'node query.mjs'; do run workstation "$program"; done
run workstation 'warren users create'

run gateway-1 'systemctl stop warren-gateway'
# A reader takes longer than the agents to get here. A gateway's decisions list only agents that it has seen.
has_seen_both_agents() {
    [ "$(on gateway-2 journalctl --unit warren-gateway | grep -o 'tunnel established .* agent=[^ ]*' | sort -u | wc -l)" = 2 ]
}
until_true 60 'the agents did not move to the second gateway' has_seen_both_agents
run agent-1 'systemctl stop warren-agent'
for program in 'python query.py' 'node query.mjs'; do run workstation "$program"; done
repeat 60 workstation 'warren status#2'
close_page

# The next two pages show a group that has lost an agent.
open_page docs/concepts/high-availability.md
repeat 60 workstation 'warren status'
close_page

open_page docs/concepts/load-balancing.md
run workstation 'warren sessions show'
on gateway-1 systemctl start warren-gateway
on agent-1 systemctl start warren-agent
until_true 60 'the group did not recover' group_is Healthy
for marker in --policy 'agents weight' 'agents tier' rebalance --max-session-age; do run workstation "$marker"; done
close_page

open_page docs/concepts/security.md
repeat 30 agent-1 'warren agent status'
close_page

open_page docs/guides/databases.md
for marker in 'secrets set shop-db' 'resources create shop' 'resources test' 'callers create etl' 'export PGHOST' 'callers delete'; do
    run workstation "$marker"
done
run_failing workstation "--command 'SELECT 1'"
for name in agent-1 agent-2; do on "$name" warren agent allow mysql.corp.internal:3306 >/dev/null 2>&1; done
for marker in 'secrets set stock-db' MYSQL_PWD 'warren connect'; do run workstation "$marker"; done
close_page

open_page docs/guides/embed.md
run workstation 'export WARREN_API'
in_shell workstation "$(guide block 'pip install' | grep -v '^pip')"
# The example waits until the customer has run the command that it prints.
execute workstation 'app sign-up' &
signing_up=$!
until_true 30 'the example printed no command' grep '^install_warren' "$scratch/output"
grep '^install_warren' "$scratch/output" | append db /root/install.sh
in_shell db 'WARREN_EGRESS_ALLOW=db.corp.internal:5432 sh install.sh' >/dev/null 2>&1
wait "$signing_up"
compare 'app sign-up'
for marker in 'app add-database' 'app execute'; do run workstation "$marker"; done
close_page

open_page docs/guides/monitoring.md
for name in gateway-1 gateway-2; do run "$name" --metrics; done
repeat 30 monitor readyz
# The machines are copies of this one, which has the packages.
in_shell monitor "$(guide block 'apt-get install' | grep -v ^apt-get)"
run monitor 'cp grafana/prometheus.yml'
on monitor sed -i '/^scrape_configs:/Q' /etc/prometheus/prometheus.yml
save monitor scrape_configs /etc/prometheus/prometheus.yml
run monitor 'promtool check'
repeat 120 monitor 'promtool query'

run workstation 'resources create alert-test'
run workstation 'resources update alert-test'
if [ -z "${QUICK:-}" ]; then
    repeat 240 monitor amtool
    close_page
fi
for marker in 'resources delete' 'customers update'; do run workstation "$marker"; done
