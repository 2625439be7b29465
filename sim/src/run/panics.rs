//! Turns the panics of a run into violations.
//!
//! A panic in a task ends the run. But the server catches those of commands and sessions, and goes on. So a panic
//! hook records each one where it begins. Only the panics that the simulator injects do not count.

use std::any::Any;
use std::cell::RefCell;
use std::panic::PanicHookInfo;

use crate::record::trace::Trace;

/// No assertion with the message "invariant: ..." fails. The text of a violation has that message.
pub const ASSERTION: &str = "assertion";
/// Nothing else panics, in the server or in its dependencies.
pub const NO_PANIC: &str = "no panic";

/// Parts of the messages of the injected panics: that of a scenario, and that of `Mutant::LocalFailureIsPanic`.
const INJECTED: [&str; 2] = ["DEBUG PANIC-APPLY", "no memory for scripts"];

/// The run on this thread.
struct Watched {
    trace: Trace,
    /// The message of the last panic that is in the trace.
    last_message: Option<String>,
}

thread_local!(static WATCHED: RefCell<Option<Watched>> = const { RefCell::new(None) });

/// How much of a panic is printed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Printing {
    /// As without a hook, with a backtrace if the environment asks for it.
    Usual,
    Brief,
}

/// Installs the hook. Call this once, before the first run.
pub fn set_hook(printing: Printing) {
    let usual = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        match printing {
            Printing::Usual => usual(panic),
            Printing::Brief => eprintln!("{panic}"),
        }
        record(panic);
    }));
}

/// Records the panics of this thread in a trace from now on.
pub fn watch(trace: Trace) {
    WATCHED.set(Some(Watched { trace, last_message: None }));
}

/// Stops recording. `fatal` is the payload of the panic that has ended the run, if one has. That fails the run
/// even if it was injected.
pub fn end_watch(fatal: Option<Box<dyn Any + Send>>) {
    let Some(watched) = WATCHED.take() else { return };
    let Some(fatal) = fatal else { return };

    let owned = fatal.downcast_ref::<String>().map(String::as_str);
    let message = owned.or_else(|| fatal.downcast_ref::<&str>().copied()).unwrap_or_default();
    if watched.last_message.as_deref() != Some(message) {
        watched.trace.violation_at_end(NO_PANIC, message.to_owned());
    }
}

fn record(panic: &PanicHookInfo<'_>) {
    // A payload without a text unwinds on purpose, as a local failure does.
    let (Some(message), Some(place)) = (panic.payload_as_str(), panic.location()) else { return };
    let is_assertion = message.contains("invariant: ");

    // Only dependencies have absolute paths. The server expects some of them to panic, such as the stemmer.
    let is_in_dependency = place.file().starts_with('/');
    let is_injected = INJECTED.iter().any(|part| message.contains(part));
    if !is_assertion && (is_in_dependency || is_injected) {
        return;
    }

    WATCHED.with_borrow_mut(|watched| {
        let Some(watched) = watched else { return };
        let check = if is_assertion { ASSERTION } else { NO_PANIC };
        let text = format!("{} ({}:{})", message.replace('\n', " "), place.file(), place.line());

        // The simulated clock may not be available during a panic.
        watched.trace.violation_at_end(check, text);
        watched.last_message = Some(message.to_owned());
    });
}
