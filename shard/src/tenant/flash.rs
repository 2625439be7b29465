//! Reads, checks and changes a tenant's `flash-ram`: the memory for its data, beyond which keys move to flash.
//!
//! The setting is replicated, but the checks see only this member's memory, disk and replicas.

use quorate_common::metrics::process::format_size;
use quorate_keyspace::{CmdError, MIN_FLASH_BUDGET, Setting, View, encode_setting_unit, level};

use super::{Router, Tenant};
use crate::shard::engine::LevelError;
use crate::shard::executor::ExecError;
use crate::shard::flash::{FlashStats, least_ram};

impl Tenant {
    /// Where the data of this member's replicas is.
    pub fn flash_stats(&self) -> FlashStats {
        self.shards().iter().map(|shard| shard.executor().engine().flash_stats()).sum()
    }

    /// The reads on this member that found their key, and the writes that its replicas have applied. Each of them may
    /// have loaded a key, so they are the base of the hit ratio.
    pub fn flash_accesses(&self) -> u64 {
        let writes: u64 = self.shards().iter().map(|shard| shard.executor().engine().with(View::writes)).sum();
        self.metrics.hits.get() + writes
    }

    /// The group's `flash-ram`; 0 without flash.
    pub fn flash_ram(&self) -> u64 {
        let Some(router) = self.router() else { return 0 };
        router.primary().engine().known(|view| view.settings().get(Setting::FlashRam)).unsigned_abs()
    }

    /// The smallest `flash-ram` that works for the present data, in whole megabytes.
    pub fn min_flash_ram(&self) -> u64 {
        let Some(router) = self.router() else { return MIN_FLASH_BUDGET };
        let stats = self.flash_stats();
        let shards = router.routes().map_or(1, |routes| routes.shards().len() as u64);
        least_ram(&router.totals(), shards, stats.index + stats.fixed)
    }

    /// Checks a new value of `flash-ram`.
    ///
    /// # Errors
    /// Why it cannot work, and what to do.
    pub fn check_flash_ram(&self, bytes: u64) -> Result<(), String> {
        const LOADING: &str = "the tenant is still loading on this member; nothing was changed. Try again";
        let router = self.router().ok_or(LOADING)?;
        if bytes == self.flash_ram() {
            return Ok(());
        }

        router.require_level(level::FLASH).map_err(|error| match error {
            LevelError::Loading => LOADING.to_owned(),
            LevelError::TooOld => {
                let version = level::required_version(level::FLASH);
                format!("flash needs version {version} on all members; nothing was changed. Upgrade them first")
            }
        })?;

        if bytes == 0 {
            return self.check_memory_without_flash();
        }

        let turns_flash_on = self.flash_ram() == 0;
        if turns_flash_on && let Some(why) = self.flash.dir_error() {
            return Err(format!("{why}; nothing was changed. Correct that setting, and restart the member"));
        }
        self.check_flash_max_bytes(router)?;

        let least_bytes = self.min_flash_ram();
        if bytes < least_bytes {
            return Err(format!(
                "{} of memory is too little for the tenant's shards and the index of its keys; nothing was changed. Use at least {}mb",
                format_size(bytes),
                least_bytes >> 20
            ));
        }
        Ok(())
    }

    /// Checks that this member has the memory for all keys that are only on flash now.
    fn check_memory_without_flash(&self) -> Result<(), String> {
        let stats = self.flash_stats();
        let needed_bytes = stats.on_flash.saturating_sub(stats.cached);

        let fits_maxmemory = self.metrics.has_room_for(needed_bytes);
        let fits_process = || needed_bytes == 0 || self.metrics.local.has_headroom_for(needed_bytes as usize);
        if fits_maxmemory && fits_process() {
            return Ok(());
        }

        Err(format!(
            "without flash, this member needs {} more memory, which exceeds its maxmemory or its memory-limit; nothing was \
             changed. Delete keys, or add memory",
            format_size(needed_bytes)
        ))
    }

    /// Checks that the replicas that would begin to use flash stay within this member's `flash-max-bytes`. Data above
    /// that would evict keys or reject writes.
    fn check_flash_max_bytes(&self, router: &Router) -> Result<(), String> {
        let shards = router.groups();
        let without_flash = shards.iter().filter(|shard| shard.group().has_data() && !shard.engine().uses_flash());
        let added_bytes: u64 = without_flash.map(|shard| shard.engine().with(View::data_bytes)).sum();

        // A limit of 0 means none.
        let (held_bytes, limit) = self.metrics.flash_data();
        if added_bytes == 0 || limit == 0 || held_bytes + added_bytes <= limit {
            return Ok(());
        }

        Err(format!(
            "this member's replicas with flash would hold {}, but its flash-max-bytes is {}; nothing was changed. Raise \
             that first",
            format_size(held_bytes + added_bytes),
            format_size(limit)
        ))
    }

    /// Checks a new value of `flash-ram`, and sets it in all shards.
    ///
    /// # Errors
    /// If the value cannot work, or the groups do not confirm it.
    pub async fn set_flash_ram(&self, bytes: u64) -> Result<(), ExecError> {
        self.check_flash_ram(bytes).map_err(ExecError::invalid)?;
        let value = i64::try_from(bytes).map_err(ExecError::invalid)?;

        // Below that level, the value is 0 and stays so.
        let Some(router) = self.router().filter(|router| router.level() >= level::FLASH) else { return Ok(()) };

        let reply = router.change_metadata(encode_setting_unit("flash-ram", value)).await?.concat();
        CmdError::of_reply(&reply).map_or(Ok(()), |error| Err(ExecError::invalid(error.reason())))
    }
}
