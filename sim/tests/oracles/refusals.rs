//! Histories of writes that a full cache has refused.

use crate::invariants::refusals::Shortages;
use crate::record::history::Outcome;
use crate::{append, op};

fn is_accepted(shortages: &Shortages, call: u64, ret: u64, error: &str) -> bool {
    let write = op(1, call, ret, &[(0, append("a"))], Outcome::Failed(error.into()));
    shortages.wrong_refusal(&[write]).is_none()
}

#[test]
fn a_write_may_get_oom_only_during_a_shortage() {
    let mut shortages = Shortages::default();
    assert!(!is_accepted(&shortages, 1, 2, "OOM"));
    assert!(is_accepted(&shortages, 1, 2, "CLUSTERDOWN"));

    // The simulator reports the state after each entry, so both calls repeat.
    shortages.begin(10);
    shortages.begin(15);
    shortages.end(20);
    shortages.end(25);
    shortages.begin(40);

    for (call, ret, is_right) in
        [(1, 9, false), (1, 10, true), (12, 13, true), (1, 30, true), (20, 30, true), (21, 39, false), (98, 99, true)]
    {
        assert_eq!(is_accepted(&shortages, call, ret, "OOM"), is_right, "from {call} to {ret}");
    }
}
