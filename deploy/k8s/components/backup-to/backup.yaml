backup-to: s3://my-bucket/kvd
# A backup that a cluster without data restores, and its history if there are several: docs/backup.md.
# restore-from: s3://my-bucket/kvd
# restore-history: 2026-11-02T09-14-05Z-5d1c0a77
