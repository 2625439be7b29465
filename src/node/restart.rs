//! Restarts the process in place: the same program, arguments, process id and standard streams, with fresh memory. To
//! supervisors and containers, it remains the same process.

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;
use std::sync::LazyLock;

/// On Linux, the running binary even if its file was replaced or removed.
const SELF: &str = "/proc/self/exe";

/// The arguments with which the process has started. The command line reads this before it hides their secrets.
pub(crate) static ARGUMENTS: LazyLock<Vec<OsString>> = LazyLock::new(|| std::env::args_os().collect());

/// Restarts the process. If that fails, the process ends and its supervisor must restart it.
pub(super) fn in_place() {
    let mut args = ARGUMENTS.iter().cloned();
    let name = args.next().unwrap_or_else(|| SELF.into());
    let program = std::env::current_exe().ok().filter(|path| path.exists()).unwrap_or_else(|| PathBuf::from(SELF));
    let error = Command::new(program).arg0(name).args(args).exec();
    tracing::error!(%error, "this process cannot restart itself and exits: start it again");
    std::process::exit(1);
}
