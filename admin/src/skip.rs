//! `/v1/skip`: this member's part in skipping a unit that no member can apply (see [`Skips`]).
//!
//! It needs neither a leader nor loaded data, and is never forwarded: `quorate skip` asks each member itself.

use std::sync::Arc;
use std::time::Duration;

use quorate_raft::{Group, MemberId, Restart, SkipStatus, SkipStep, Skips, UnitId};
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

use quorate_cluster::api::{AddressView, ApiError, address_view};

/// The time for the response to leave before the process restarts.
const RESPONSE_TIME: Duration = Duration::from_millis(100);

/// Response to `GET /v1/skip`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SkipView {
    /// The member's id.
    pub id: MemberId,
    /// The group's UUID.
    pub group: String,
    /// Whether the member has not replayed its log yet. It may then have applied more than it knows.
    pub loading: bool,
    /// Its records.
    #[serde(flatten)]
    pub status: SkipStatus,
    /// The members that it knows.
    pub members: Vec<AddressView>,
}

impl SkipView {
    /// Whether the member can say if it has ever applied this entry.
    pub fn knows_about(&self, index: u64) -> bool {
        let SkipStatus { failed, held, .. } = self.status;
        !self.loading || [failed, held].iter().flatten().any(|unit| unit.index == index)
    }
}

/// Body of `POST /v1/skip`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TakeStep {
    /// The step.
    pub step: SkipStep,
    /// The unit.
    pub unit: UnitId,
}

/// Answers `/v1/skip`.
pub struct SkipService {
    /// This member's id.
    pub id: MemberId,
    /// The group's UUID.
    pub group: String,
    /// This member's records.
    pub skips: Arc<Skips>,
    /// Restarts the process.
    pub restart: Restart,
}

impl SkipService {
    /// The response to `GET /v1/skip`. `group` is `None` while the member loads its data.
    pub fn view(&self, group: Option<&Group>) -> SkipView {
        let members = match group {
            Some(group) => group.members().into_iter().map(|(id, member, _)| (id, member)).collect(),
            None => self.skips.members(),
        };
        let members = members.iter().map(|(id, member)| address_view(*id, member)).collect();
        let (loading, status) = (group.is_none(), self.skips.status());
        SkipView { id: self.id, group: self.group.clone(), loading, status, members }
    }

    /// Records a step. The process restarts right after this returns.
    pub async fn take_step(&self, group: Option<&Group>, request: TakeStep) -> Result<(), ApiError> {
        if !self.view(group).knows_about(request.unit.index) {
            let hint = "nothing was changed: try again when it has loaded its data";
            return Err(ApiError::new(
                503,
                "loading",
                "this member does not know yet if it has applied the entry",
                hint,
            ));
        }
        let (skips, restart) = (self.skips.clone(), self.restart.clone());
        let (answer, answered) = oneshot::channel();
        std::thread::spawn(move || {
            let mut answer = Some(answer);
            let mut respond = |result| answer.take().map(|answer| answer.send(result));
            let taken = skips.take_step(request.step, request.unit, || {
                respond(Ok(()));
                std::thread::sleep(RESPONSE_TIME);
                restart();
            });
            respond(taken);
        });
        Ok(answered.await.map_err(|_| ApiError::unknown_outcome("the step has failed"))??)
    }
}
