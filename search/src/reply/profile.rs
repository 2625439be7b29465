//! The report of FT.PROFILE. It has the frame of Redis 8, and Quorate's own stages.

use std::time::Duration;

use super::part::{Part, text};
use crate::budget::Stage;

/// The stages of each shard, and those of the member that has merged their answers.
#[derive(Debug)]
pub(super) struct Profile {
    pub(super) shards: Vec<Vec<Stage>>,
    pub(super) merge: Vec<Stage>,
}

pub(super) fn milliseconds(duration: Duration) -> f64 {
    duration.as_nanos() as f64 / 1e6
}

impl Profile {
    /// `elapsed` is the time of the whole query, including its waits.
    pub(super) fn report(self, elapsed: Duration) -> Part {
        let shard = |stages: Vec<Stage>| {
            let total = stages.iter().map(|stage| stage.duration).sum();
            section("Total profile time", total, stages)
        };
        Part::Map(vec![
            ("Shards", Part::List(self.shards.into_iter().map(shard).collect())),
            ("Coordinator", section("Total Coordinator time", elapsed, self.merge)),
        ])
    }

    /// Its estimated memory.
    pub(super) fn bytes(&self) -> usize {
        self.shards.iter().chain([&self.merge]).map(|stages| size_of_val(stages.as_slice())).sum()
    }
}

fn section(total_name: &'static str, total: Duration, stages: Vec<Stage>) -> Part {
    let stage = |stage: Stage| {
        Part::Map(vec![
            ("Type", text(stage.name)),
            ("Time", Part::Number(milliseconds(stage.duration))),
            ("Results processed", Part::Count(stage.results)),
        ])
    };
    Part::Map(vec![
        (total_name, Part::Number(milliseconds(total))),
        ("Result processors profile", Part::List(stages.into_iter().map(stage).collect())),
    ])
}
