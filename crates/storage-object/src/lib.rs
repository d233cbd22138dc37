//! The object tier and backups on S3, GCS, Azure or a directory.
