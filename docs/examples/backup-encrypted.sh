#!/bin/bash
# Writes an encrypted backup and deletes old ones. It needs the key that the guide to backups creates.
#
# To use it for the daily backup, install it as /usr/local/bin/larder-backup-encrypted with mode 755, run
# `systemctl edit larder-backup.service`, and enter these lines. The settings in /etc/default/larder-backup still apply.
#
#     [Service]
#     ExecStart=
#     ExecStart=/usr/local/bin/larder-backup-encrypted
#
# Then delete any earlier backups, because they are not encrypted. If a node is down, the script fails and leaves
# the items of the other nodes in encrypted.new.
set -euo pipefail
cd /var/lib/larder/backup
read -ra options <<< "$LARDER_BACKUP_OPTIONS"
larder "${options[@]}" dump --gzip |
  openssl enc -aes-256-cbc -pbkdf2 -pass file:/etc/larder/backup.key -out encrypted.new
mv encrypted.new "backup-$(date -u +%FT%H%M%SZ).larder.gz.enc"
printf '%s\n' backup-*.enc | head -n "-$LARDER_BACKUP_KEEP" | xargs -r rm
