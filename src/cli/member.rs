//! `quorate member`: lists and changes the members of a group.

use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use quorate_cluster::api::extension::{ExtendedMembersView, NewMember};
use quorate_cluster::api::{AddMember, AddedView, ApiError, PermitOptions, WantedRole};
use quorate_keyspace::LEVEL;

use super::http::{self, Client, Problem};
use super::status::members_table;
use super::{ShardChoice, Target};
use super::{progress, shard};

/// List, add, promote, drain and remove members
#[derive(Debug, Args)]
pub(super) struct MemberCommand {
    #[command(flatten)]
    pub(super) target: Target,
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// List the members with their health and replication lag
    List(ShardChoice),
    /// Add a member before it starts
    ///
    /// This is optional, because 'quorate serve --join URL' adds the member itself. If you add it first, this command
    /// shows its progress.
    Add(Add),
    /// Make a learner a voter as soon as it has caught up
    Promote {
        /// Id of the member
        id: u64,
        #[command(flatten)]
        wait: Wait,
    },
    /// Move all replicas of tenants, and the leadership, away from a member
    ///
    /// The member keeps serving clients and keeps its copy of the tenant 'default'. Drain a member before you remove
    /// it, so that no tenant has fewer replicas meanwhile.
    Drain {
        /// Id of the member
        id: u64,
        /// End the drain, so that the member gets replicas again
        #[arg(long)]
        cancel: bool,
        /// Do not wait until the replicas have moved
        #[arg(long)]
        no_wait: bool,
        /// Maximum seconds to wait
        #[arg(long, value_name = "SECONDS", default_value_t = 3600)]
        wait: u64,
    },
    /// Wait until a member may stop, and keep others from getting that permit
    ///
    /// The cluster grants the permit if every shard keeps its majority without the member. Restart the member, and then
    /// release the permit.
    Permit(StopPermit),
    /// Remove a member permanently; its id is never reused
    Remove {
        /// Id of the member
        id: u64,
    },
}

#[derive(Debug, Args)]
struct Add {
    /// Address at which clients will reach the member
    #[arg(value_name = "HOST:PORT")]
    client: String,
    /// Address at which other members will reach it [default: same host, port + 10000]
    #[arg(long, value_name = "HOST:PORT")]
    peer: Option<String>,
    /// Address of its admin HTTP [default: same host, port + 1000]
    #[arg(long = "admin-address", value_name = "HOST:PORT")]
    admin_address: Option<String>,
    /// Add it as a learner, which replicates the data but does not vote
    #[arg(long)]
    learner: bool,
    /// Add it as a witness, which votes and keeps the log, but has no data
    #[arg(long, conflicts_with = "learner")]
    witness: bool,
    #[command(flatten)]
    wait: Wait,
}

#[derive(Debug, Args)]
struct StopPermit {
    /// Id of the member [default: the one at --admin]
    id: Option<u64>,
    /// End the permit
    #[arg(long)]
    release: bool,
    /// Seconds after which the permit expires
    #[arg(long, value_name = "SECONDS", default_value_t = PermitOptions::default().seconds)]
    ttl: u64,
    /// Accept that shards with fewer than three replicas stop with the member
    #[arg(long)]
    allow_downtime: bool,
    /// Maximum seconds to wait
    #[arg(long, value_name = "SECONDS", default_value_t = 600)]
    wait: u64,
}

impl StopPermit {
    /// Returns the response, and its text.
    fn run(&self, client: &Client) -> Result<(serde_json::Value, String), Problem> {
        let may_pass = |problem: &Problem| match problem {
            Problem::Refused(error) => error.status >= 500 || [ApiError::NO_PERMIT, "busy"].contains(&&*error.code),
            // The member has just been restarted.
            Problem::Unreachable { .. } => self.release,
            _ => false,
        };

        let (began, mut line) = (Instant::now(), progress::Line::new());
        loop {
            match self.ask(client) {
                Err(problem) if may_pass(&problem) && began.elapsed().as_secs() < self.wait => {
                    line.show(&problem.to_string())
                }
                answer => {
                    line.end("");
                    return answer;
                }
            }
            std::thread::sleep(Duration::from_millis(500));
        }
    }

    fn ask(&self, client: &Client) -> Result<(serde_json::Value, String), Problem> {
        let id = self.id.map_or_else(|| http::view(client, client.get("/v1/status")?["id"].take()), Ok)?;
        let path = format!("/v1/members/{id}/permit");
        if self.release {
            return Ok((client.delete(&path)?, format!("Member {id} has no permit.")));
        }

        let answer = client.post(&path, &PermitOptions { seconds: self.ttl, allow_downtime: self.allow_downtime })?;
        let next = format!("Afterwards, run 'quorate member permit {id} --release'.");
        Ok((answer, format!("Member {id} may stop within {} seconds. {next}", self.ttl)))
    }
}

#[derive(Debug, Args)]
struct Wait {
    /// Do not wait until the member has caught up
    #[arg(long)]
    no_wait: bool,
    /// Maximum seconds to wait
    #[arg(long, value_name = "SECONDS", default_value_t = 600)]
    wait: u64,
}

impl Wait {
    fn follow(&self, client: &Client, id: u64, votes: bool, runs: bool) -> Result<(), Problem> {
        if self.no_wait { Ok(()) } else { progress::follow(client, id, votes, runs, Duration::from_secs(self.wait)) }
    }
}

impl MemberCommand {
    pub(super) fn shard(&self) -> ShardChoice {
        if let Action::List(shard) = self.action { shard } else { ShardChoice::default() }
    }

    pub(super) fn run(&self) -> Result<(), Problem> {
        let client = match self.action {
            Action::List(_) => self.target.client()?,
            _ => self.target.client_for_cluster("the command then affects the member in all tenants")?,
        };
        let json = self.target.json;
        match &self.action {
            Action::List(_) => {
                let answer = client.get("/v1/members")?;
                if json {
                    http::print_json(&answer);
                } else {
                    print!("{}", members_table(&http::view(&client, answer)?));
                }
            }
            Action::Add(add) => add.run(&client, json)?,
            Action::Promote { id, wait } => {
                let members: ExtendedMembersView = http::view(&client, client.get("/v1/members")?)?;
                let answer = client.post(&format!("/v1/members/{id}/promote"), &serde_json::json!({}))?;
                wait.follow(&client, *id, true, true)?;

                let text = if members.extension.witnesses.contains(id) {
                    format!(
                        "Member {id} remains a witness, which votes but has no data. For a copy of the data, remove it, \
                         and let it join again with an empty directory and without --witness."
                    )
                } else if wait.no_wait {
                    format!("Member {id} votes as soon as it has caught up: 'quorate member list' shows the progress.")
                } else {
                    format!("Member {id} is a voter.")
                };
                done(json, &answer, &text);
            }
            Action::Drain { id, cancel: true, .. } => {
                let answer = client.delete(&format!("/v1/members/{id}/drain"))?;
                done(json, &answer, &format!("Member {id} takes replicas again."));
            }
            Action::Drain { id, no_wait, wait, .. } => {
                let answer = client.post(&format!("/v1/members/{id}/drain"), &serde_json::json!({}))?;
                let text = if *no_wait {
                    format!("The replicas of member {id} are moving: 'quorate shard list' shows the progress.")
                } else {
                    shard::follow_drain(&client, *id, Duration::from_secs(*wait))?;
                    format!("Member {id} is drained. To remove it, run 'quorate member remove {id}'.")
                };
                done(json, &answer, &text);
            }
            Action::Permit(permit) => permit.run(&client).map(|(answer, text)| done(json, &answer, &text))?,
            Action::Remove { id } => {
                let answer = client.delete(&format!("/v1/members/{id}"))?;
                let text = format!(
                    "Removed member {id} from the cluster. Stop its process and delete its data directory. To use the \
                     machine again, start a new member with --join."
                );
                done(json, &answer, &text);
            }
        }
        Ok(())
    }
}

fn done(json: bool, answer: &serde_json::Value, text: &str) {
    if json {
        http::print_json(answer)
    } else {
        println!("{text}")
    }
    if let Some(warning) = answer["warning"].as_str() {
        eprintln!("Warning: {warning}.");
    }
}

impl Add {
    fn run(&self, client: &Client, json: bool) -> Result<(), Problem> {
        let beside = |given: &Option<String>, offset: u16| match given {
            Some(address) => Ok(address.clone()),
            None => beside(&self.client, offset).ok_or_else(|| Problem::Url {
                url: self.client.clone(),
                why: "expected HOST:PORT; for ports above 55535, also pass --peer",
            }),
        };
        let base = AddMember {
            peer: beside(&self.peer, 10_000)?,
            client: self.client.clone(),
            admin: beside(&self.admin_address, 1_000)?,
            role: if self.learner { WantedRole::Learner } else { WantedRole::Voter },
            // The member states its own level when it joins.
            level: LEVEL,
            proof: None,
        };
        let wish = NewMember { base, is_witness: self.witness };
        let answer = client.post("/v1/members", &wish).or_else(|problem| match &problem {
            Problem::Refused(error) if self.witness => Err(Problem::Refused(wish.explain(error.clone()))),
            Problem::Refused(error) => {
                let wish = wish.base.for_old_group(error).ok_or(problem)?;
                client.post("/v1/members", &wish)
            }
            _ => Err(problem),
        })?;
        let added: AddedView = http::view(client, answer.clone())?;
        if !json {
            println!("Added member {} to the cluster. If it is not running yet, start it:\n", added.id);
            println!("  {}\n", start_command(&wish, client.base()));
        }
        self.wait.follow(client, added.id, !self.learner, false)?;
        if json {
            http::print_json(&answer);
        }
        Ok(())
    }
}

fn beside(address: &str, offset: u16) -> Option<String> {
    let (host, port) = address.rsplit_once(':')?;
    let port = port.parse::<u16>().ok()?.checked_add(offset)?;
    Some(format!("{host}:{port}"))
}

fn start_command(new: &NewMember, admin: &str) -> String {
    let wish = &new.base;
    let port = wish.client.rsplit_once(':').map_or("", |(_, port)| port);
    let role = match wish.role {
        WantedRole::Voter if new.is_witness => " --witness",
        WantedRole::Voter => "",
        WantedRole::Learner => " --join-as learner",
    };
    format!("quorate serve --dir DIR --port {port} --peer {} --admin {} --join {admin}{role}", wish.peer, wish.admin)
}
