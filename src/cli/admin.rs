//! `quorate leader`, `quorate snapshot`, `quorate check` and `quorate reset-default-user`.

use clap::{Args, Subcommand};
use quorate_cluster::api::{ApiError, CheckView, MembersView, ShardsView, TransferTo};
use quorate_shard::catalog::DEFAULT_TENANT;
use serde_json::{Value, json};

use super::http::{self, Problem};
use super::{ShardChoice, Target};

/// Show or transfer leadership
#[derive(Debug, Args)]
pub(super) struct LeaderCommand {
    #[command(flatten)]
    pub(super) target: Target,
    #[command(flatten)]
    pub(super) shard: ShardChoice,
    #[command(subcommand)]
    action: Option<Leadership>,
}

#[derive(Debug, Subcommand)]
enum Leadership {
    /// Transfer leadership to a member, or to the most up-to-date follower
    Transfer {
        /// Id of the new leader
        id: Option<u64>,
    },
}

impl LeaderCommand {
    pub(super) fn run(&self) -> Result<(), Problem> {
        let client = self.target.client()?;
        if let Some(Leadership::Transfer { id }) = &self.action {
            let answer = client.post("/v1/leader", &TransferTo { to: *id })?;
            if self.target.json {
                http::print_json(&answer);
                return Ok(());
            }
        }
        let members: MembersView = http::view(&client, client.get("/v1/members")?)?;
        if self.target.json {
            http::print_json(&json!({ "leader": members.leader, "term": members.term }));
            return Ok(());
        }
        match members.leader.and_then(|id| members.members.iter().find(|member| member.id == id)) {
            Some(leader) => {
                println!("The leader is member {} ({}) in term {}.", leader.id, leader.client, members.term)
            }
            None => println!("No leader is known in term {}.", members.term),
        }
        Ok(())
    }
}

/// Take a checkpoint on a member
#[derive(Debug, Args)]
pub(super) struct Snapshot {
    #[command(flatten)]
    pub(super) target: Target,
    #[command(flatten)]
    pub(super) shard: ShardChoice,
}

impl Snapshot {
    pub(super) fn run(&self) -> Result<(), Problem> {
        let answer = self.target.client_for_long_requests()?.post("/v1/snapshot", &json!({}))?;
        if self.target.json {
            http::print_json(&answer);
        } else {
            println!("The checkpoint is complete.");
        }
        Ok(())
    }
}

/// Let the user 'default' do everything again, after a lockout
///
/// Its password is then the requirepass of the member that gets the request, or a generated one if that is not set.
/// All other users stay as they are.
#[derive(Debug, Args)]
#[command(mut_arg("tenant", |arg| arg.hide(true)))]
pub(super) struct ResetDefaultUser {
    #[command(flatten)]
    pub(super) target: Target,
}

impl ResetDefaultUser {
    pub(super) fn run(&self) -> Result<(), Problem> {
        let advice = "to reset the user of another tenant than 'default', run 'quorate tenant set NAME --password-file FILE' instead";
        let answer = self.target.client_for_cluster(advice)?.post("/v1/users/default/reset", &json!({}))?;
        if self.target.json {
            http::print_json(&answer);
        } else if let Some(password) = answer["password"].as_str() {
            println!(
                "The user 'default' may do everything again. Its password is shown only this once:\n\n  {password}"
            );
        } else {
            println!("The user 'default' may do everything again, with the member's requirepass as its password.");
        }
        Ok(())
    }
}

/// Compare the data of all members
///
/// Every member computes a digest of its data at the same log position. A member whose data is wrong keeps it in a
/// file, and repairs itself. If nothing shows which data is right, requests for it fail until you choose with --trust.
/// The cluster also runs this check periodically (see check-interval).
#[derive(Debug, Args)]
pub(super) struct Check {
    #[command(flatten)]
    pub(super) target: Target,
    #[command(flatten)]
    pub(super) shard: ShardChoice,
    /// End the dispute of one shard in favor of this member's data; members with other data replace it
    #[arg(long, value_name = "ID")]
    trust: Option<u64>,
}

impl Check {
    pub(super) fn run(&self) -> Result<(), Problem> {
        if let Some(id) = self.trust {
            let (answer, _) = self.compare(self.target.access.tenant.as_deref(), "the data")?;
            // An older member ignores the choice.
            if answer["digest"] == "" {
                let hint = "nothing was changed: upgrade all members";
                return Err(Problem::Refused(ApiError::new(0, "too_old", "this member cannot end a dispute", hint)));
            }
            if self.target.json {
                http::print_json(&answer);
            } else {
                println!(
                    "\nThe dispute has ended. Members with other data keep it in a file, and copy that of member {id}."
                );
            }
            return Ok(());
        }

        // First, because a member that differs may stop.
        let shards = self.further_shards()?;
        let (mut answer, mut are_same) = self.compare(self.target.access.tenant.as_deref(), "the data")?;
        for shard in shards {
            if !self.target.json {
                println!();
            }
            let (of_shard, is_same) =
                self.compare(Some(&shard), &format!("the shard {shard}")).unwrap_or_else(|problem| {
                    eprintln!("quorate: cannot compare the shard {shard}: {problem}");
                    (json!(problem.as_api()), false)
                });
            are_same &= is_same;
            (answer["shards"][&shard], answer["same"]) = (of_shard, are_same.into());
        }
        if self.target.json {
            http::print_json(&answer);
        }
        if are_same {
            return Ok(());
        }
        Err(Problem::Refused(ApiError::new(
            0,
            "not_the_same",
            "some members have different data, or did not report a digest",
            "a member that differs repairs itself: see 'quorate status', and test its memory; \
             if a result is undecided, nothing is repaired: compare the files that 'quorate status' names, and choose with --trust; \
             if a result is unknown, run the check again",
        )))
    }

    /// Compares the replicas of one group. Returns the response, and whether they are the same.
    fn compare(&self, group: Option<&str>, what: &str) -> Result<(Value, bool), Problem> {
        let client = self.target.with_tenant(group).client_for_long_requests()?;
        let answer = client.post("/v1/check", &self.trust.map_or_else(|| json!({}), |id| json!({ "trust": id })))?;
        let view: CheckView = http::view(&client, answer.clone())?;
        if !self.target.json {
            println!("Compared {what} at log entry {}.\n", view.index);
            for member in &view.members {
                let reason = member.reason.as_ref().map_or(String::new(), |reason| format!(": {reason}"));
                println!("  member {}  {}{reason}", member.id, member.result);
            }
        }
        Ok((answer, view.same))
    }

    /// The names of the tenant's groups, except the first.
    fn further_shards(&self) -> Result<Vec<String>, Problem> {
        let client = self.target.with_tenant(None).client()?;
        let view: ShardsView = match client.get("/v1/shards") {
            // Some member runs a version without shards.
            Err(Problem::Refused(error)) if matches!(&*error.code, "not_found" | "too_old") => return Ok(Vec::new()),
            answer => http::view(&client, answer?)?,
        };
        let prefix = format!("{}:", self.target.access.tenant.as_deref().unwrap_or(DEFAULT_TENANT));
        Ok(view.shards.into_iter().map(|shard| shard.tenant).filter(|name| name.starts_with(&prefix)).collect())
    }
}
