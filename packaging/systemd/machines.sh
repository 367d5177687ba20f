# shellcheck shell=bash
# Boots disposable machines with a real systemd. Each runs in its own namespaces, on an in-memory overlay of
# this machine. Source this file. Requires root and systemd.
scratch=$(mktemp -d)
cgroups=/sys/fs/cgroup/unified
[ -d "$cgroups" ] || cgroups=/sys/fs/cgroup
group=$cgroups/warren-test-$$
# The first process of each machine, and the process here that waits for it.
declare -A machines=() waiting=()
# Other processes that end with the machines.
helpers=()

step() { printf '\n== %s (%s s)\n' "$1" "$SECONDS"; }
fail() { printf 'FAILED: %s\n' "$1" >&2; exit 1; }
# on MACHINE COMMAND…
on() {
    local first=${machines[$1]}
    shift
    nsenter --target "$first" --all env -i PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin HOME=/root "$@"
}
# until_true SECONDS WHAT COMMAND…
until_true() {
    local deadline=$((SECONDS + $1)) what=$2
    shift 2
    until "$@" >/dev/null 2>&1; do
        [ "$SECONDS" -lt "$deadline" ] || fail "$what"
        sleep 0.1
    done
}
clean_machines() {
    code=$?
    trap - EXIT
    set +e
    for name in "${!machines[@]}"; do
        [ "$code" = 0 ] || { printf '\n-- journal of %s\n' "$name" >&2; on "$name" journalctl --no-pager --lines 60 >&2; }
        # All of it ends with its first process.
        kill -KILL "${machines[$name]}"
    done
    [ "${#helpers[@]}" = 0 ] || kill "${helpers[@]}"
    wait "${waiting[@]}" "${helpers[@]}" 2>/dev/null
    # Their processes may take a moment.
    for _ in 1 2 3 4 5; do find "$group" -depth -type d -exec rmdir {} + 2>/dev/null && break; sleep 0.2; done
    rm -r "$scratch"
    exit "$code"
}
trap clean_machines EXIT
[ "$(id -u)" = 0 ] || fail 'this takes root'
mkdir "$group"

# boot MACHINE FILE…: the files lie in its /media/warren. With SYSTEM it is a copy of the system in that folder.
boot() {
    local name=$1
    shift
    mkdir "$scratch/$name" "$group/$name"
    (
        echo "$BASHPID" >"$group/$name/cgroup.procs"
        # shellcheck disable=SC2016 # The inner shell expands these.
        exec unshare --mount --pid --uts --ipc --cgroup --net --fork --propagation private bash -euc '
            mem=$1 root=$1/root name=$2 system=$3
            shift 3
            mount -t tmpfs -o mode=755 tmpfs "$mem"
            mkdir "$mem/upper" "$mem/work" "$root"
            mount -t overlay -o "lowerdir=$system,upperdir=$mem/upper,workdir=$mem/work" overlay "$root"
            mount -t proc proc "$root/proc"
            mount -t sysfs sysfs "$root/sys"
            mount -t cgroup2 cgroup2 "$root/sys/fs/cgroup"
            mount -t tmpfs -o mode=755 tmpfs "$root/run"
            mount -t tmpfs -o mode=1777 tmpfs "$root/tmp"
            mount -t tmpfs -o mode=755 tmpfs "$root/dev"
            while read -r node major minor; do mknod -m 666 "$root/dev/$node" c "$major" "$minor"; done <<-NODES
				null 1 3
				zero 1 5
				full 1 7
				random 1 8
				urandom 1 9
				tty 5 0
			NODES
            mkdir "$root/dev/pts" "$root/dev/shm" "$root/media/warren"
            mount -t devpts -o newinstance,ptmxmode=0666 devpts "$root/dev/pts"
            mount -t tmpfs tmpfs "$root/dev/shm"
            ln -s pts/ptmx "$root/dev/ptmx"
            ln -s /proc/self/fd "$root/dev/fd"
            cp "$@" "$root/media/warren"
            tr -d - </proc/sys/kernel/random/uuid >"$root/etc/machine-id"
            echo "$name" >"$root/etc/hostname"
            # Where images of containers are made it keeps packages from starting anything.
            rm -f "$root/usr/sbin/policy-rc.d"
            ip link set lo up
            cd "$root"
            mkdir .old
            pivot_root . .old
            cd /
            umount -l /.old
            exec env -i container=warren PATH=/usr/sbin:/usr/bin:/sbin:/bin /lib/systemd/systemd --unit=basic.target --show-status=no
        ' boot "$scratch/$name" "$name" "${SYSTEM:-/}" "$@" </dev/null >"$scratch/$name.console" 2>&1
    ) &
    waiting[$name]=$!
    until_true 60 "systemd did not come up on $name" is_up "$name"
}
is_up() {
    # The word counts, not the exit code: that is 1 for "degraded", as where a machine may load no kernel modules.
    machines[$1]=$(pgrep --parent "${waiting[$1]}" --exact systemd) && [[ $(on "$1" systemctl is-system-running) =~ ^(running|degraded)$ ]]
}
