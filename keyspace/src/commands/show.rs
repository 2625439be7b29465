//! What the types share to show the writes of another site.

use crate::base::error::CmdError;
use crate::cx::WriteCx;
use crate::effects::Event;
use crate::state::sites::shadow::Difference;
use crate::types::value::Variant;

/// What a key needs to match its cells.
pub(crate) struct Changes<'a> {
    pub(crate) key: &'a [u8],
    pub(crate) added: Vec<&'a Difference>,
    pub(crate) removed: Vec<&'a Difference>,
    /// Whether they cause events.
    pub(crate) announces: bool,
}

impl Changes<'_> {
    pub(crate) fn event(&self, class: u16, name: &'static str) -> Event {
        if self.announces { Event::new(class, name) } else { Event::NONE }
    }

    /// Applies the additions and then the removals, each with one event.
    pub(crate) fn edit_each<T: Variant>(
        &self,
        cx: &mut WriteCx<'_>,
        (class, events): (u16, [&'static str; 2]),
        apply: impl Fn(&mut T, &Difference),
    ) -> Result<(), CmdError> {
        for (name, group) in events.into_iter().zip([&self.added, &self.removed]).filter(|(_, group)| !group.is_empty())
        {
            cx.edit_or_create(self.key, self.event(class, name), |value| {
                group.iter().for_each(|one| apply(value, one))
            })?;
        }
        Ok(())
    }

    /// Adds a command for the additions to the change log, and one for the removals. `score` returns what precedes a
    /// member.
    pub(crate) fn record_each(
        &self,
        cx: &mut WriteCx<'_>,
        commands: [&[u8]; 2],
        score: fn(&Difference) -> Option<String>,
    ) {
        for (command, members) in commands.into_iter().zip([&self.added, &self.removed]) {
            if cx.is_recording() && !members.is_empty() {
                let (scores, mut line) =
                    (Vec::from_iter(members.iter().map(|one| score(one))), vec![command, self.key]);
                for (score, member) in scores.iter().zip(members) {
                    line.extend(score.as_ref().map(String::as_bytes));
                    line.push(&member.name);
                }
                cx.record(&line);
            }
        }
    }
}
