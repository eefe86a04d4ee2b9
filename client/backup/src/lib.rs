//! Backups of Lockstep services in object storage, their verification, and restores.
