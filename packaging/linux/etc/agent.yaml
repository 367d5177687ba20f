# Warren agent configuration. For all settings, see /usr/share/doc/warren/reference/configuration.md.
#
# To fill in this file and start the agent, run `warren agent install --gateway URL --ca FILE --token @FILE`.
# Alternatively, uncomment and edit the lines below, then run `systemctl enable --now warren-agent`.
#
# gateways: [https://gateway.example.com]
# ca: /etc/warren/ca.pem
# token: "@/etc/warren/site-1.jwt"
# name: agent-1
# metrics: 127.0.0.1:9100
