backup-to: s3://my-bucket/kvd
# For a cluster that has lost all its volumes: docs/backup.md.
# restore-from: s3://my-bucket/kvd
