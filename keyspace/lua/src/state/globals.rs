//! Sets up the globals of a new interpreter: the libraries, the `redis` table, and their protection.

use crate::frame::{Error, Frame, Kind, Native};
use crate::functions;
use crate::libs::MODULES;
use crate::redis::{self, Names};

/// What [`Frame::keep`] keeps besides what `functions` names: the error handler.
pub(super) const HANDLER: i32 = 1;

/// Pushes a table of functions.
fn push_functions(frame: &mut Frame, functions: &[(&str, Native)]) -> Result<(), Error> {
    frame.push_table(0, functions.len())?;
    add_functions(frame, functions)
}

fn add_functions(frame: &mut Frame, functions: &[(&str, Native)]) -> Result<(), Error> {
    for (name, function) in functions {
        frame.push_function(*function, 0)?;
        frame.set_field(-2, name)?;
    }
    Ok(())
}

/// Makes the table on top read-only, with all that it leads to.
fn protect_all(frame: &mut Frame) -> Result<(), Error> {
    if frame.is_protected(-1) {
        return Ok(());
    }
    frame.protect(-1, true);
    let mut place = 0;
    while let Some(next) = frame.pair(-1, place)? {
        place = next;
        if frame.kind(-1) == Kind::Table {
            protect_all(frame)?;
        }
        frame.pop(2);
    }
    if frame.metatable(-1)? {
        protect_all(frame)?;
        frame.pop(1);
    }
    Ok(())
}

/// Adds the libraries to a new interpreter, and locks what scripts must not change.
pub(super) fn set_up(frame: &mut Frame, for_libraries: bool, names: Names) -> Result<(), Error> {
    frame.push_globals()?;
    for module in MODULES {
        frame.get_field(-1, module.name)?;
        if frame.kind(-1) == Kind::Nil {
            frame.pop(1);
            frame.push_table(0, module.functions.len())?;
        }
        add_functions(frame, module.functions)?;
        if let Some(complete) = module.complete {
            frame.push_function(complete, 0)?;
            frame.push_value(-2)?;
            frame.call(1, Some(0))?;
        }
        frame.set_field(-2, module.name)?;
    }
    push_functions(frame, redis::FUNCTIONS)?;
    for (name, number) in redis::NUMBERS {
        frame.push_number((*number).into())?;
        frame.set_field(-2, name)?;
    }
    frame.push_string(redis::VERSION.as_bytes())?;
    frame.set_field(-2, "REDIS_VERSION")?;
    if !for_libraries {
        add_functions(frame, redis::SCRIPT_FUNCTIONS)?;
    }
    names.add_aliases(frame)?;
    frame.set_field(-2, "redis")?;
    frame.push_function(redis::error_handler, 0)?;
    frame.keep(HANDLER)?;
    if !for_libraries {
        frame.push_kept(HANDLER)?;
        frame.set_field(-2, "__redis__err__handler")?;
        if names == Names::Both {
            frame.push_kept(HANDLER)?;
            frame.set_field(-2, "__server__err__handler")?;
        }
    }
    redis::refuse_missing(frame)?;
    protect_all(frame)?;
    if for_libraries {
        functions::set_up(frame, names)?;
    }
    frame.pop(1);
    Ok(())
}
