//! The first byte of each record of an RDB file. Redis numbers its types upwards from 0, and its opcodes downwards from
//! 255. Valkey has given some later numbers another meaning.

/// The records that are not keys.
pub(crate) mod opcode {
    /// Redis Enterprise writes it for its cache of keys in RAM.
    pub(crate) const RAM_LRU: u8 = 107;
    /// All other opcodes are at least this number.
    pub(crate) const LOWEST: u8 = 128;
    pub(crate) const HASH_TEMPLATE: u8 = 242;
    /// In a file of Redis: metadata that modules have attached to the next key.
    pub(crate) const KEY_METADATA: u8 = 243;
    /// In a file of Valkey: a migration of slots.
    pub(crate) const SLOT_IMPORT: u8 = 243;
    pub(crate) const SLOT_SIZES: u8 = 244;
    pub(crate) const LIBRARY: u8 = 245;
    pub(crate) const LIBRARY_PRERELEASE: u8 = 246;
    pub(crate) const MODULE_DATA: u8 = 247;
    pub(crate) const IDLE_TIME: u8 = 248;
    pub(crate) const FREQUENCY: u8 = 249;
    pub(crate) const PROPERTY: u8 = 250;
    pub(crate) const DATABASE_SIZES: u8 = 251;
    pub(crate) const EXPIRY_MS: u8 = 252;
    pub(crate) const EXPIRY_SECONDS: u8 = 253;
    pub(crate) const SELECT: u8 = 254;
    pub(crate) const END: u8 = 255;
}

/// The types of values. A payload of DUMP begins with one too.
pub(crate) mod value_type {
    pub(crate) const STRING: u8 = 0;
    pub(crate) const LIST: u8 = 1;
    pub(crate) const SET: u8 = 2;
    /// Its scores are text.
    pub(crate) const ZSET: u8 = 3;
    pub(crate) const HASH: u8 = 4;
    pub(crate) const ZSET_2: u8 = 5;
    pub(crate) const MODULE_PRERELEASE: u8 = 6;
    pub(crate) const MODULE: u8 = 7;
    pub(crate) const HASH_ZIPMAP: u8 = 9;
    pub(crate) const LIST_ZIPLIST: u8 = 10;
    pub(crate) const SET_INTSET: u8 = 11;
    pub(crate) const ZSET_ZIPLIST: u8 = 12;
    pub(crate) const HASH_ZIPLIST: u8 = 13;
    pub(crate) const LIST_QUICKLIST: u8 = 14;
    pub(crate) const STREAM: u8 = 15;
    pub(crate) const HASH_LISTPACK: u8 = 16;
    pub(crate) const ZSET_LISTPACK: u8 = 17;
    pub(crate) const LIST_QUICKLIST_2: u8 = 18;
    pub(crate) const STREAM_2: u8 = 19;
    pub(crate) const SET_LISTPACK: u8 = 20;
    pub(crate) const STREAM_3: u8 = 21;
    /// In a file of Valkey: a hash whose fields have TTLs.
    pub(crate) const VALKEY_HASH_TTLS: u8 = 22;
    /// Release candidates of Redis 7.4 wrote this type and the next one.
    pub(crate) const HASH_TTLS_PRERELEASE: u8 = 22;
    pub(crate) const HASH_TTLS_LISTPACK_PRERELEASE: u8 = 23;
    pub(crate) const HASH_TTLS: u8 = 24;
    pub(crate) const HASH_TTLS_LISTPACK: u8 = 25;
    pub(crate) const STREAM_4: u8 = 26;
    pub(crate) const STREAM_5: u8 = 27;
    pub(crate) const ARRAY: u8 = 28;
    /// The four types of hashes with a template. Each has its own names or the id of a shared template, and its values
    /// in a listpack or as single strings.
    pub(crate) const HASH_OWN_NAMES_LISTPACK: u8 = 29;
    pub(crate) const HASH_SHARED_NAMES_LISTPACK: u8 = 30;
    pub(crate) const HASH_OWN_NAMES: u8 = 31;
    pub(crate) const HASH_SHARED_NAMES: u8 = 32;

    pub(crate) fn is_stream(rdb_type: u8) -> bool {
        matches!(rdb_type, STREAM | STREAM_2 | STREAM_3 | STREAM_4 | STREAM_5)
    }

    /// Returns whether this is a hash whose fields have TTLs, in Redis or in Valkey.
    pub(crate) fn has_field_ttls(rdb_type: u8) -> bool {
        matches!(rdb_type, HASH_TTLS_PRERELEASE..=HASH_TTLS_LISTPACK)
    }

    /// Returns whether this is a hash with a template.
    pub(crate) fn has_template(rdb_type: u8) -> bool {
        matches!(rdb_type, HASH_OWN_NAMES_LISTPACK..=HASH_SHARED_NAMES)
    }
}
