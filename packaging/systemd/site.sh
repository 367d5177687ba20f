# shellcheck shell=bash
# shellcheck disable=SC2154 # `machines` is from machines.sh, and `hosts` from the test.
# Connects the machines of machines.sh through a router, and starts databases on them. Source this file after that one.

# append MACHINE FILE
append() { on "$1" tee -a "$2" >/dev/null; }
create_certificate() { openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 1 "$@" 2>/dev/null; }

start_router() {
    unshare --net sleep infinity &
    router=$!
    helpers+=("$router")
    until_true 5 'no router' sh -c "[ \"\$(readlink /proc/$router/ns/net)\" != \"\$(readlink /proc/self/ns/net)\" ]"
    on_router sysctl -q net.ipv4.ip_forward=1
}
on_router() { nsenter --target "$router" --net "$@"; }

# subnet NAME PREFIX MACHINE…: the machines get the addresses from PREFIX.11 on, and the lines of $hosts in /etc/hosts.
subnet() {
    local bridge=$1 prefix=$2 host=11 name
    shift 2
    on_router ip link add "$bridge" up type bridge
    on_router ip addr add "$prefix.1/24" dev "$bridge"
    for name; do
        ip link add eth0 netns "${machines[$name]}" type veth peer name "to-$name" netns "$router"
        on_router ip link set "to-$name" master "$bridge" up
        on "$name" ip addr add "$prefix.$((host++))/24" dev eth0
        on "$name" ip link set eth0 up
        on "$name" ip route add default via "$prefix.1"
        on "$name" hostname "$name"
        printf '\n%s\n' "$hosts" | append "$name" /etc/hosts
        echo 'multi on' | append "$name" /etc/host.conf
    done
}

# start_postgres MACHINE ROLE PASSWORD DATABASE: the machine must have booted with a server.pem.
start_postgres() {
    on "$1" install -d -o postgres /srv/postgres
    on "$1" install -o postgres -m 600 /media/warren/server.pem /srv/postgres
    # shellcheck disable=SC2016 # The inner shell expands these.
    on "$1" runuser -u postgres -- sh -euc '
        cd /srv/postgres
        PATH=$(echo /usr/lib/postgresql/*/bin | cut -d" " -f1):$PATH
        initdb --pgdata data --auth trust --encoding UTF8
        echo "host all all all scram-sha-256" >>data/pg_hba.conf
        pg_ctl --pgdata data --log log --wait start \
            --options "-h 0.0.0.0 -p 5432 -k /tmp -l -c ssl_cert_file=$PWD/server.pem -c ssl_key_file=$PWD/server.pem"
        psql -h /tmp -c "CREATE ROLE $2 LOGIN PASSWORD \$\$$3\$\$" -c "CREATE DATABASE $4 OWNER $2"' sh "$@" >/dev/null
}
