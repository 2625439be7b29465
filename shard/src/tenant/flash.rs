//! Reads, checks and changes a tenant's `flash-ram`.

use quorate_common::metrics::process::format_size;
use quorate_keyspace::{CmdError, MIN_FLASH_BUDGET, Setting, View, encode_setting_unit, level};

use super::Tenant;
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
        let ram =
            self.router().map(|router| router.primary().engine().known(|view| view.settings().get(Setting::FlashRam)));
        ram.map_or(0, i64::unsigned_abs)
    }

    /// The smallest `flash-ram` that works for the present data, in whole megabytes.
    pub fn min_flash_ram(&self) -> u64 {
        let Some(router) = self.router() else { return MIN_FLASH_BUDGET };
        let (stats, shards) = (self.flash_stats(), router.routes().map_or(1, |routes| routes.shards().len() as u64));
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
            let stats = self.flash_stats();
            let more = stats.on_flash.saturating_sub(stats.cached);
            if self.metrics.has_room_for(more) && (more == 0 || self.metrics.local.has_headroom_for(more as usize)) {
                return Ok(());
            }
            return Err(format!(
                "without flash, this member needs {} more memory, which exceeds its maxmemory or its memory-limit; nothing was \
                 changed. Delete keys, or add memory",
                format_size(more)
            ));
        }
        if let Some(why) = self.flash.dir_error().filter(|_| self.flash_ram() == 0) {
            return Err(format!("{why}; nothing was changed. Correct that setting, and restart the member"));
        }
        // Data above `flash-max-bytes` would evict keys or reject writes.
        let shards = router.groups();
        let new =
            shards.iter().filter(|shard| shard.group().replica_number().is_some() && !shard.engine().uses_flash());
        let added: u64 = new.map(|shard| shard.engine().with(View::data_bytes)).sum();
        let (held, limit) = self.metrics.flash_data();
        if added > 0 && (1..held + added).contains(&limit) {
            return Err(format!(
                "this member's replicas with flash would hold {}, but its flash-max-bytes is {}; nothing was changed. Raise \
                 that first",
                format_size(held + added),
                format_size(limit)
            ));
        }
        let least = self.min_flash_ram();
        if bytes >= least {
            return Ok(());
        }
        Err(format!(
            "{} of memory is too little for the tenant's shards and the index of its keys; nothing was changed. Use at least {}mb",
            format_size(bytes),
            least >> 20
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
