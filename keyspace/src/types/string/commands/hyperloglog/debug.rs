//! PFDEBUG and PFSELFTEST, which Redis' own tests use.

use super::sparse::for_each_run;
use super::value::HyperLogLog;
use super::{HEADER, REGISTERS, dense, store};
use crate::base::args::{Args, is};
use crate::base::error::CmdError;
use crate::base::hasher::Rng;
use crate::base::meter::cost;
use crate::base::reply::ReplyBuf;
use crate::base::settings::Setting;
use crate::cx::{ReadCx, WriteCx};
use crate::effects::Event;

const NO_KEY: CmdError = CmdError::fixed("ERR The specified key does not exist");
const NOT_SPARSE: CmdError = CmdError::fixed("ERR HLL encoding is not sparse");

pub(super) fn pfdebug(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let (what, key) = (args.next()?, args.next()?);
    let mut value = HyperLogLog::open(cx.string(key)?.ok_or(NO_KEY)?)?;
    let was_dense = value.is_dense();
    if is(what, "getreg") || !was_dense && !is(what, "encoding") {
        out.meter().charge(16 * value.bytes().len() as u64)?;
    }
    if is(what, "getreg") {
        // Redis converts the stored value here, too.
        value.make_dense()?;
        out.array(REGISTERS);
        dense::fours(&value.bytes()[HEADER..]).flatten().for_each(|register| out.int(register.into()));
    } else if is(what, "decode") {
        if was_dense {
            return Err(NOT_SPARSE);
        }
        out.bulk(runs(value.bytes())?.as_bytes());
    } else if is(what, "encoding") {
        out.simple(if was_dense { "dense" } else { "sparse" });
    } else if is(what, "todense") {
        value.make_dense()?;
        out.int((!was_dense).into());
    } else {
        return Err(CmdError::new(format!("ERR Unknown PFDEBUG subcommand '{}'", String::from_utf8_lossy(what))));
    }
    let changed = value.into_changed();
    store(cx, key, changed, Event::NONE)?;
    Ok(())
}

/// The runs of a sparse value: `Z:` and `z:` for zeros in two bytes and in one, `v:` for a value and its length.
fn runs(bytes: &[u8]) -> Result<String, CmdError> {
    let mut all = Vec::new();
    for_each_run(bytes, |_, run| {
        all.push(match (run.value, run.bytes) {
            (0, 1) => format!("z:{}", run.len),
            (0, _) => format!("Z:{}", run.len),
            (value, _) => format!("v:{value},{}", run.len),
        });
    })?;
    Ok(all.join(" "))
}

/// Estimated steps of PFSELFTEST.
pub(super) const SELF_TEST_STEPS: u64 = 500_000;

pub(super) fn pfselftest(cx: &ReadCx<'_>, _: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    out.meter().charge(SELF_TEST_STEPS * cost::VISIT)?;
    let mut rng = cx.rng();
    test_registers(&mut rng)?;
    test_estimates(rng.next_u64(), cx.settings().limit(Setting::HllSparseMaxBytes))?;
    out.ok();
    Ok(())
}

/// Each register keeps its value while its neighbours change.
fn test_registers(rng: &mut Rng) -> Result<(), CmdError> {
    let mut bytes = vec![0; dense::LEN];
    for _ in 0..100 {
        let values: Vec<u8> = (0..REGISTERS).map(|_| rng.below(64) as u8).collect();
        for (register, value) in values.iter().enumerate() {
            dense::set(&mut bytes, register, *value);
        }
        let wrong = (0..REGISTERS).find(|register| dense::get(&bytes, *register) != values[*register]);
        if let Some(register) = wrong {
            let (value, found) = (values[register], dense::get(&bytes, register));
            return Err(failed(&format!("Register {register} should be {value} but is {found}")));
        }
    }
    Ok(())
}

/// Both encodings give the same estimate, and its error is below six standard errors.
fn test_estimates(seed: u64, longest: usize) -> Result<(), CmdError> {
    /// The standard error with this number of registers: 1.04 / sqrt(2^14).
    const ERROR: f64 = 1.04 / 128.0;
    let (mut sparse, mut dense) = (HyperLogLog::new(), HyperLogLog::new());
    dense.make_dense()?;
    let mut checkpoint = 1;
    for added in 1..=1_000_000_u64 {
        let element = (added ^ seed).to_le_bytes();
        sparse.add(&element, longest)?;
        dense.add(&element, longest)?;
        if added < checkpoint {
            continue;
        }
        if sparse.is_dense() && added < longest as u64 / 2 {
            return Err(failed("sparse encoding not used"));
        }
        let estimate = dense.estimate()?;
        if sparse.estimate()? != estimate {
            return Err(failed("dense/sparse disagree"));
        }
        let allowed = (ERROR * 6.0 * added as f64).ceil() as u64;
        let error = estimate.abs_diff(added as i64);
        if error > allowed {
            return Err(failed(&format!("Too big error. card:{added} abserr:{error}")));
        }
        checkpoint *= 10;
    }
    Ok(())
}

fn failed(why: &str) -> CmdError {
    CmdError::new(format!("ERR TESTFAILED {why}"))
}
