# Warren gateway configuration. For all settings, see /usr/share/doc/warren/reference/configuration.md.
#
# Uncomment and edit the lines below, then run `systemctl enable --now warren-gateway`.
#
# public_url: https://gateway.example.com
# metrics: 127.0.0.1:9100
