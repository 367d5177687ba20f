# shellcheck shell=bash
# Follows the guides that install one gateway and its agents.
. cluster-tests/guides/network.sh

prepare_hosts gateway-1
on gateway-1 ip addr add 10.0.3.7/32 dev eth0
hand_over

open_page docs/guides/install-gateway.md
for marker in --public-url 'warren login' 'warren status' --ingress-host --acme; do run gateway-1 "$marker"; done
repeat 300 gateway-1 'warren gateway doctor'
run gateway-1 'systemctl reload'
close_page

open_page docs/guides/install-agent.md
run gateway-1 'warren groups create'
copy gateway-1 install-agent.sh agent-1 agent-2
run workstation 'warren site-key new'
copy workstation site.key agent-1 agent-2
for name in agent-1 agent-2; do run "$name" 'sh install-agent.sh'; done
repeat 30 agent-1 'warren agent status'
repeat 60 gateway-1 'warren status'
run agent-1 'warren agent allow'
run agent-2 'warren agent uninstall'
close_page

open_page docs/guides/install-gateway.md
run gateway-1 'warren gateway uninstall'
