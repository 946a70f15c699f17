#!/bin/bash
# Starts larderd if there are no arguments, or if the first one is an option. Anything else is a command.
set -e

# Bitnami's run.sh is a link to this script. It passes all its arguments to memcached.
if [ "${0##*/}" = run.sh ]; then
	set -- memcached "$@"
fi

# In these cases, the process of the official image is named memcached, and health checks look for that name. The kernel takes it from
# the link that is executed. argv[0] remains larderd, because `memcached` there changes the meaning of -s, -h and -V.
argv0=
case "$1" in
'' | -*)
	argv0=larderd
	set -- memcached "$@"
	;;
esac

# The variables of Bitnami's image are options, too. Arguments come later, so they have priority.
# Each can also have its value in the file that NAME_FILE names.
for name in LISTEN_ADDRESS PORT_NUMBER USERNAME PASSWORD CACHE_SIZE MAX_CONNECTIONS MAX_ITEM_SIZE THREADS EXTRA_FLAGS; do
	eval "file=\$MEMCACHED_${name}_FILE"
	if [ -n "$file" ]; then
		value=$(cat "$file")
		eval "MEMCACHED_$name=\$value"
	fi
done
case "${1##*/}" in
larder)
	if [ -n "$MEMCACHED_PASSWORD" ]; then
		export LARDER_USER="${LARDER_USER:-${MEMCACHED_USERNAME:-root}}"
		export LARDER_PASSWORD="${LARDER_PASSWORD:-$MEMCACHED_PASSWORD}"
	fi
	;;
larderd | memcached)
	program=$1
	shift
	if [ -n "$MEMCACHED_PASSWORD" ]; then
		# The root folder can be read-only.
		users=$(mktemp -p "${TMPDIR:-/dev/shm}" users.XXXXXX)
		printf '%s:%s\n' "${MEMCACHED_USERNAME:-root}" "$MEMCACHED_PASSWORD" > "$users"
		set -- -S -Y "$users" "$@"
	fi
	# MEMCACHED_EXTRA_FLAGS has several words. A star in it, as in `-l *`, does not stand for files.
	set -f
	# shellcheck disable=SC2086
	set -- "$program" \
		${MEMCACHED_LISTEN_ADDRESS:+-l "$MEMCACHED_LISTEN_ADDRESS"} \
		${MEMCACHED_PORT_NUMBER:+-p "$MEMCACHED_PORT_NUMBER"} \
		${MEMCACHED_CACHE_SIZE:+-m "$MEMCACHED_CACHE_SIZE"} \
		${MEMCACHED_MAX_CONNECTIONS:+-c "$MEMCACHED_MAX_CONNECTIONS"} \
		${MEMCACHED_MAX_ITEM_SIZE:+-I "$MEMCACHED_MAX_ITEM_SIZE"} \
		${MEMCACHED_THREADS:+-t "$MEMCACHED_THREADS"} \
		$MEMCACHED_EXTRA_FLAGS "$@"
	# As in memcached, -s closes the ports, whatever -p, -l and -U say. Only larderd can parse the arguments, and under
	# the name memcached it accepts that combination. The real start reports any error.
	if (exec -a memcached "$program" --print-config "${@:2}" < /dev/null 2> /dev/null) |
		grep -qE '^unix-socket .* # (command line|environment [A-Z_]+)$'; then
		# The last value of an option counts, and options end at `--`.
		count=1
		while [ "$count" -lt $# ] && [ "${*:count+1:1}" != -- ]; do count=$((count + 1)); done
		set -- "${@:1:count}" -p 0 -U 0 "${@:count+1}"
	fi
	;;
esac
exec -a "${argv0:-$1}" "$@"
