//! Data that leaves or enters a cluster in bulk: backups, archives, restores, the change log, exports and imports.

mod archives;
mod changes;
mod failures;
mod helpers;
mod histories;
mod imports;
mod lacking_commands;
mod large_values;
mod packing;
mod restores;
mod taking;
