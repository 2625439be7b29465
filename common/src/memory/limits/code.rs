//! Charges a tenant's compiled scripts and libraries to its local account.

use std::sync::Arc;

use quorate_keyspace::{CodeAccount, CodeCache};

use crate::memory::local::{LocalAccount, STEP_BYTES};
use crate::metrics::Metrics;

/// The cache may take one of this many parts of the account's limit.
const CODE_PARTS: usize = 4;

struct Share(Arc<LocalAccount>);

impl CodeAccount for Share {
    fn limit(&self) -> usize {
        self.0.limit().unwrap_or(0) / CODE_PARTS
    }

    fn charge(&self, bytes: usize) -> Box<dyn Send + Sync> {
        let charge = self.0.shared_charge();
        charge.set(bytes.next_multiple_of(STEP_BYTES));
        Box::new(charge)
    }
}

impl Metrics {
    /// The cache for the tenant's compiled code. `None` without a limit of local memory: then each thread uses its own.
    #[inline]
    pub fn code_cache(&self) -> Option<&Arc<CodeCache>> {
        self.local.limit()?;
        Some(self.limits.code.get_or_init(|| Arc::new(CodeCache::new(Share(self.local.clone())))))
    }
}

#[cfg(test)]
mod tests {
    use quorate_keyspace::{Budget, Keyspace, LEVEL, Moment, Proto, Stamp, UnitHead, UnitKind};
    use quorate_keyspace::{encode_entry, encode_level_unit, encode_unit};

    use super::*;

    #[test]
    fn compiled_scripts_stay_within_their_share_of_the_account() {
        let (mut keyspace, mut entry) = (Keyspace::new(1, [1, 2]), bytes::BytesMut::new());
        encode_entry(Stamp { era: 0, time_ms: 1, seed: 1 }, &[encode_level_unit(LEVEL)], &mut entry);
        keyspace.apply(&entry.freeze(), false).unwrap();
        let tenant = Arc::new(Metrics::new(Vec::new())).for_tenant();
        tenant.set_limits(true, 4 << 20);
        for number in 0..30 {
            let script = format!("return {number} --{}", "x".repeat(64 << 10));
            let args = [&b"EVAL_RO"[..], script.as_bytes(), &b"0"[..]];
            let head = UnitHead { kind: UnitKind::Batch, proto: Proto::Resp2, watches: &[] };
            let unit = encode_unit(head, [(0, &args[..])].into_iter());
            let moment = Moment::new(1, 1).with_code(tenant.code_cache().unwrap().clone());
            let budget = Budget { steps: 1000, bytes: 1000, first_bytes: 1000, must: true, may_need_memory: true };
            let (_, reply) = keyspace.read_unit(&moment, &unit, budget).unwrap();
            assert_eq!(reply, format!(":{number}\r\n"));
        }
        assert!((600_000..1_100_000).contains(&tenant.local_bytes()), "{}", tenant.local_bytes());
        tenant.set_limits(false, 0);
        assert_eq!(tenant.local_bytes(), 0);
    }
}
