# shellcheck shell=bash
# shellcheck disable=SC2034,SC2154 # Variables are shared with machines.sh and site.sh.
# Prepares what the guides list as prerequisites: hosts in a cloud, on the internet and at a site, a firewall between
# them, and DNS names. Pebble takes the place of Let's Encrypt. Source this file after reader.sh.

# prepare_hosts CLOUD_HOST...: the hosts whose names start with `gateway` are gateway.example.com.
prepare_hosts() {
    step 'machines'
    # One certificate for all servers that Warren verifies.
    create_certificate -subj /CN=ca -keyout "$scratch/ca.key" -out "$scratch/ca.crt"
    create_certificate -subj /CN=servers -CA "$scratch/ca.crt" -CAkey "$scratch/ca.key" -keyout - \
        -addext basicConstraints=CA:FALSE \
        -addext subjectAltName=DNS:acme-v02.api.letsencrypt.org,DNS:store.example.com,DNS:mysql.corp.internal >"$scratch/server.pem"

    local name address=11 gateways=()
    hosts='203.0.113.11 acme-v02.api.letsencrypt.org'$'\n''10.20.0.13 db.corp.internal mysql.corp.internal'
    for name; do
        hosts+=$'\n'"198.51.100.$address $name $name.example.com"
        if [[ $name == gateway* ]]; then
            hosts+=$'\n'"198.51.100.$address gateway.example.com"
            gateways+=("$name")
        fi
        address=$((address + 1))
    done

    for name in "$@" ca workstation agent-1 agent-2 db; do boot "$name" "$scratch/server.pem"; done
    for name in "${gateways[@]}"; do on "$name" tee -a "$trusted" /etc/ssl/store-ca.pem <"$scratch/ca.crt" >/dev/null; done
    for name in "${gateways[@]}" workstation; do on "$name" install /dev/stdin /usr/local/bin/warren <"$WARREN_BIN"; done

    step 'network'
    start_router
    subnet cloud 198.51.100 "$@"
    subnet internet 203.0.113 ca workstation
    subnet site 10.20.0 agent-1 agent-2 db
    close_firewall

    step 'ACME server'
    start_pebble
    for name in "${gateways[@]}" workstation; do
        on ca curl -fsk https://127.0.0.1:15000/roots/0 | append "$name" "$trusted"
    done
}
trusted=/etc/ssl/certs/ca-certificates.crt

# Allows only the connections that the guides ask for.
close_firewall() {
    on_router nft -f - <<'RULES'
table ip firewall {
    chain forward {
        type filter hook forward priority 0; policy drop;
        ct state established,related accept
        ip daddr { 198.51.100.11, 198.51.100.12, 203.0.113.11 } tcp dport 443 accept
        ip saddr 203.0.113.12 ip daddr { 198.51.100.11, 198.51.100.12 } tcp dport { 13306, 15432, 30000-32767 } accept
        # Traffic within a subnet, on kernels that filter bridged packets.
        ip saddr . ip daddr { 198.51.100.0/24 . 198.51.100.0/24, 10.20.0.0/24 . 10.20.0.0/24 } accept
    }
}
RULES
}

start_pebble() {
    append ca /root/pebble.json <<'CONFIG'
{"pebble": {"listenAddress": "127.0.0.1:14000", "managementListenAddress": "127.0.0.1:15000", "tlsPort": 443,
  "certificate": "/media/warren/server.pem", "privateKey": "/media/warren/server.pem"}}
CONFIG
    # Pebble's directory has another path than that of Let's Encrypt.
    append ca /root/haproxy.cfg <<'CONFIG'
listen acme
  mode http
  bind :443 ssl crt /media/warren/server.pem
  http-request set-path /dir if { path /directory }
  server pebble 127.0.0.1:14000 ssl verify none
CONFIG

    on ca systemd-run --quiet --setenv PEBBLE_VA_NOSLEEP=1 pebble -config /root/pebble.json
    on ca systemd-run --quiet haproxy -db -f /root/haproxy.cfg
    until_true 30 'Pebble did not start' on ca curl -fsk https://127.0.0.1/directory
}

# start_mariadb MACHINE USER PASSWORD
start_mariadb() {
    on "$1" install -o mysql -m 600 /media/warren/server.pem /srv/mysql.pem
    on "$1" mariadb-install-db --no-defaults --user=mysql --datadir=/srv/mysql --skip-test-db >/dev/null
    on "$1" systemd-run --quiet mariadbd --no-defaults --user=mysql --datadir=/srv/mysql --socket=/tmp/mysql.sock \
        --skip-name-resolve --ssl-cert=/srv/mysql.pem --ssl-key=/srv/mysql.pem
    until_true 60 'MariaDB did not start' on "$1" mariadb -S /tmp/mysql.sock -e "CREATE USER $2 IDENTIFIED BY '$3'"
}
