# shellcheck shell=bash
# shellcheck disable=SC2154 # `machines` and `scratch` are from machines.sh.
# Follows a documentation page on the machines of packaging/systemd/machines.sh, as a reader would. A function's
# MARKER is a part of the code block that it applies to.
. packaging/systemd/machines.sh
. packaging/systemd/site.sh

mismatches=0
guide() { cluster-tests/guides/guide.py "$1" "$page" "${@:2}"; }

# open_page FILE: the functions below read this page, until close_page.
open_page() {
    page=$1 markers=()
    step "$page"
}
close_page() { guide complete "${markers[@]}"; }

# A wrong output does not stop the test, so that one run shows all of them.
finish() {
    [ "$mismatches" = 0 ] || { echo "FAILED: outputs that differ from the documentation: $mismatches" >&2; exit 1; }
    printf '\npassed in %s s\n' "$SECONDS"
}

# in_shell MACHINE COMMANDS: each machine has one shell, which keeps its directory, variables, functions and umask.
in_shell() {
    # shellcheck disable=SC2016 # The machine's shell expands these.
    local keep='{ declare -px; declare -f; umask -p; echo "cd ${PWD@Q}"; } >/run/shell'
    on "$1" bash -ec "cd; [ ! -e /run/shell ] || . /run/shell"$'\n'"$2"$'\n'"$keep" </dev/null
}

# with_internet MACHINE MARKER: runs a block on the machine's files, but with this host's network and package settings.
with_internet() {
    local commands
    commands=$(guide block "$2")
    nsenter --target "${machines[$1]}" --mount --pid env -u PYTHONPATH \
        bash -ec "cd /root; [ ! -e venv ] || . venv/bin/activate; $commands" </dev/null >"$scratch/output" 2>&1 ||
        fail "\`$2\` on $1: $(cat "$scratch/output")"
}

# copy FROM FILE TO...: copies a file to the home directories of other machines, with the same mode.
copy() {
    local name
    for name in "${@:3}"; do in_shell "$1" "tar -cC $(dirname "$2") ${2##*/}" | on "$name" tar -xoC /root; done
}

# save MACHINE MARKER FILE: appends a block to a file.
save() { guide block "$2" | append "$1" "$3"; }

# execute MACHINE MARKER: runs a block, and leaves its output in a file. A pipe would stay open for as long as the
# block's background commands.
execute() {
    local commands
    commands=$(guide block "$2") || exit
    in_shell "$1" "$commands" >"$scratch/output" 2>&1
}

# compare MARKER: compares the latest output with the page.
compare() {
    markers+=("$1")
    guide check "$1" <"$scratch/output" || mismatches=$((mismatches + 1))
}

# run MACHINE MARKER: the block must succeed, and print what the page shows.
run() {
    run_again "$@"
    compare "$2"
}

# run_again MACHINE MARKER: the block must succeed. The page shows its output for another machine.
run_again() { execute "$1" "$2" || fail "\`$2\` on $1: $(cat "$scratch/output")"; }

# run_failing MACHINE MARKER: the block must fail, and print what the page shows.
run_failing() {
    ! execute "$1" "$2" || fail "\`$2\` on $1 succeeded"
    compare "$2"
}

# repeat SECONDS MACHINE MARKER: like `run`, where the page tells the reader to wait for the output.
repeat() {
    local deadline=$((SECONDS + $1))
    until execute "$2" "$3" && guide check "$3" <"$scratch/output" 2>/dev/null; do
        if [ "$SECONDS" -ge "$deadline" ]; then
            run "$2" "$3"
            return
        fi
        sleep 1
    done
    compare "$3"
}

# With STAGE set to a directory, stops here and hands the machines to a person.
hand_over() {
    [ -n "${STAGE:-}" ] || return 0

    local name
    for name in "${!machines[@]}"; do
        printf '#!/bin/sh\nexec nsenter --target %s --all env -i HOME=/root bash -l "$@"\n' "${machines[$name]}" |
            install -D /dev/stdin "$STAGE/$name"
    done

    echo "Each script in $STAGE opens a shell on one machine. Press Ctrl-C to remove the machines."
    sleep infinity &
    helpers+=("$!")
    wait "$!"
}
