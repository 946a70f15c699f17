systemd-sysusers larder.conf || :
# For instances, if larderd.service has never run.
[ -d /var/lib/larder ] || install -d -m 0751 -o larder -g larder /var/lib/larder || :
systemd-tmpfiles --create larder.conf || :
if [ -d /run/systemd/system ]; then
    systemctl daemon-reload || :
fi
# The distribution's presets decide whether it is enabled. Beside memcached, which has the same port, the operator decides.
if [ "$1" -eq 1 ] && ! systemctl is-enabled --quiet memcached.service 2> /dev/null; then
    systemctl --no-reload preset larderd.service > /dev/null 2>&1 || :
fi
