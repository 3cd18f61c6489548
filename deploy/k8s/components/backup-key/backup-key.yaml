backup-key-file: /etc/kvd-backup-key/key
