//! Access modes, file system options and snapshot restores of claims.
