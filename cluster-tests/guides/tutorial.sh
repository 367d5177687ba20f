# shellcheck shell=bash
# shellcheck disable=SC2154 # `scratch` is from machines.sh.
# Follows the tutorial, as an ordinary user who already has the binary.
step 'machine'
boot laptop "$WARREN_BIN"
on laptop install "/media/warren/${WARREN_BIN##*/}" /usr/local/bin/warren
on laptop useradd --create-home reader
hand_over

open_page docs/getting-started.md
# The steps leave processes in the background, so they need one shell that keeps running.
steps=('mktemp -d' 'warren login' 'warren groups create' 'for n in' '3/3' initdb 'resources create'
    'hello through Warren' 'kill -9' 'still here' 'At risk' 'sessions list' 'sessions show' 'cat gateway/admin.token'
    'pg_ctl -D pgdata stop')
for index in "${!steps[@]}"; do
    printf '{\n%s\n} >~/output-%s 2>&1\n' "$(guide block "${steps[index]}")" "$index"
done | append laptop /srv/tutorial.sh
on laptop timeout 300 runuser --login reader --command 'bash -e /srv/tutorial.sh' </dev/null ||
    fail "the tutorial stopped: $(on laptop sh -c 'tail /home/reader/output-*')"

for index in "${!steps[@]}"; do
    on laptop cat "/home/reader/output-$index" >"$scratch/output"
    compare "${steps[index]}"
done
close_page
