//! Partial partitions, in which some members still reach each other, and failed leadership transfers.

use std::time::Duration;

use quorate::cluster::api::{Request, TransferTo};

use crate::record::history::{Act, Outcome};

use super::script::{Caller, NOTES, ScenarioResult, Stage, expect};

/// Maximum time from a partition until the group accepts writes: ten times the `election-timeout-ms` of these runs.
const BOUND: Duration = Duration::from_millis(10 * 120);

/// The links between five machines, one bit each: the first with each of the others, then those among the others.
type Links = u16;

const PAIRS: [(usize, usize); 10] = [(0, 1), (0, 2), (0, 3), (0, 4), (1, 2), (1, 3), (1, 4), (2, 3), (2, 4), (3, 4)];

fn linked(links: Links, a: usize, b: usize) -> bool {
    PAIRS.iter().position(|pair| *pair == (a.min(b), a.max(b))).is_some_and(|bit| links & 1 << bit != 0)
}

fn is_connected(links: Links) -> bool {
    let mut reached = [true, false, false, false, false];
    for _ in 0..4 {
        for (a, b) in PAIRS.into_iter().filter(|(a, b)| linked(links, *a, *b)) {
            (reached[a], reached[b]) = (reached[a] || reached[b], reached[a] || reached[b]);
        }
    }
    reached == [true; 5]
}

/// Permutes the machines of these links, except the first.
fn placed(links: Links, places: [usize; 5]) -> Links {
    let moved = PAIRS.iter().enumerate().filter(|(_, (a, b))| linked(links, places[*a], places[*b]));
    moved.map(|(bit, _)| 1 << bit).sum()
}

/// All connection patterns of five machines with the leader first, without those that differ only by the order of the
/// others.
pub fn topologies() -> Vec<Links> {
    let mut orders = Vec::new();
    for a in 1..5 {
        for b in (1..5).filter(|b| *b != a) {
            for c in (1..5).filter(|c| *c != a && *c != b) {
                orders.push([0, a, b, c, 10 - a - b - c]);
            }
        }
    }
    let is_first = |links: &Links| orders.iter().all(|places| placed(*links, *places) >= *links);
    (0..1 << PAIRS.len()).filter(|links| is_connected(*links) && is_first(links)).collect()
}

/// Writes until one is acknowledged. Returns the time since `began`.
async fn takes_writes(s: &Stage, machine: usize, began: Duration) -> Result<Duration, String> {
    let mut writer = s.client(machine).with_timeout(250);
    loop {
        let (_, outcome) = writer.try_write(NOTES).await;
        let took = s.run.trace.now() - began;
        match outcome {
            Outcome::Done(_) => return Ok(took),
            last if took > BOUND => return Err(format!("machine {machine} takes no writes after {took:?}: {last}")),
            _ => s.wait(5).await,
        }
    }
}

/// If some member reaches a majority, such a member soon leads, and all members that reach it accept writes.
/// Tries all 58 ways to connect a leader and four others.
pub async fn every_connected_group_takes_writes(s: Stage) -> ScenarioResult {
    let (all, mut slowest) = (topologies(), (Duration::ZERO, 0));
    expect(all.len() == 58, format!("{} topologies were drawn, there are 58", all.len()))?;
    for (round, links) in all.into_iter().enumerate() {
        let old = s.leader().await?;
        let mut machines = s.others(old);
        machines.rotate_left(round % 4);
        machines.insert(0, old);
        let cut: Vec<_> = PAIRS.into_iter().filter(|(a, b)| !linked(links, *a, *b)).collect();
        s.cut_links(&cut.iter().map(|(a, b)| (machines[*a], machines[*b])).collect::<Vec<_>>())?;
        let reach = |machine: usize| {
            let at = machines.iter().position(|number| *number == machine).unwrap_or(0);
            let near = (0..5).filter(|other| *other == at || linked(links, at, *other));
            near.map(|near| machines[near]).collect::<Vec<_>>()
        };
        let began = s.run.trace.now();
        let served = async {
            loop {
                let leader = s.leader().await?;
                let near = reach(leader);
                if near.len() >= 3 {
                    let mut took = Duration::ZERO;
                    for machine in near {
                        took = took.max(takes_writes(&s, machine, began).await?);
                    }
                    return Ok::<_, String>(took);
                }
                let took = s.run.trace.now() - began;
                expect(took <= BOUND, format!("machine {leader} still leads, and reaches only {near:?}"))?;
                s.wait(5).await;
            }
        };
        let took = served.await.map_err(|why| format!("links {links:010b} of {machines:?}: {why}"))?;
        slowest = slowest.max((took, links));
        s.mend()?;
        for machine in s.numbers() {
            s.client(machine).write(NOTES).await?;
        }
    }
    s.note(format!("the slowest group took writes after {:?}, with links {:010b}", slowest.0, slowest.1));
    Ok(())
}

/// The clients of an isolated leader learn soon that it cannot serve them: appended writes have an unknown outcome, the
/// others a definite error.
pub async fn a_leader_that_is_cut_off_answers_its_clients(s: Stage) -> ScenarioResult {
    for round in 0..6 {
        let old = s.leader().await?;
        s.client(old).write(NOTES).await?;
        let others = s.others(old);
        // Isolated completely, or only unable to receive.
        let mut links: Vec<_> = others.iter().map(|other| (*other, old)).collect();
        if round % 2 == 0 {
            links.extend(others.iter().map(|other| (old, *other)));
        }
        s.cut_one_way(&links)?;
        let began = s.run.trace.now();
        let (_, first) = s.client(old).try_write(NOTES).await;
        let took = s.run.trace.now() - began;
        expect(matches!(first, Outcome::Unknown(_)), format!("a write that was appended answered {first}"))?;
        // It steps down after the longest plus the shortest election timeout: 180 and 120 ms.
        expect(took < Duration::from_millis(400), format!("the answer took {took:?}"))?;
        for _ in 0..5 {
            let began = s.run.trace.now();
            let (_, write) = s.client(old).try_write(NOTES).await;
            let read = s.client(old).ask(NOTES, Act::Get).await;
            let took = s.run.trace.now() - began;
            let refused = |outcome: &Outcome| matches!(outcome, Outcome::Failed(_));
            expect(refused(&write) && refused(&read), format!("a new write answered {write}, a read {read}"))?;
            expect(took < Duration::from_millis(60), format!("both answers took {took:?}"))?;
        }
        let next = s.leader_besides(old).await?;
        let kept = s.client(next).write(NOTES).await?;
        s.mend()?;
        s.client(old).must_find(NOTES, &[kept]).await?;
    }
    Ok(())
}

/// An isolated follower knows only the leader that it cannot reach. It soon rejects requests. A write that it has
/// forwarded waits until its timeout, because the log may still show the outcome.
pub async fn a_follower_that_is_cut_off_answers_its_clients(s: Stage) -> ScenarioResult {
    for round in 0..4 {
        let leader = s.leader().await?;
        let lonely = s.others(leader)[round % 2];
        let mut kept = vec![s.client(lonely).write(NOTES).await?];
        s.cut(&[lonely], &s.others(lonely))?;
        let timeout_at = s.run.trace.now() + Duration::from_millis(s.run.plan.tuning.write_timeout_ms + 200);
        let mut writer = s.client(lonely);
        let forwarded = tokio::spawn(async move { writer.try_write(NOTES).await });

        s.wait(1000).await;
        let began = s.run.trace.now();
        let (_, write) = s.client(lonely).try_write(NOTES).await;
        let read = s.client(lonely).ask(NOTES, Act::Get).await;
        let took = s.run.trace.now() - began;
        let refused = |outcome: &Outcome| matches!(outcome, Outcome::Failed(_));
        expect(refused(&write) && refused(&read), format!("a new write answered {write}, a read {read}"))?;
        expect(took < Duration::from_millis(60), format!("both answers took {took:?}"))?;

        let (_, first) = forwarded.await.map_err(|error| error.to_string())?;
        expect(!matches!(first, Outcome::Done(_)), "a follower alone acknowledged a write")?;
        expect(s.run.trace.now() < timeout_at, "the forwarded write has waited beyond its timeout")?;
        kept.push(s.client(leader).write(NOTES).await?);
        s.mend()?;
        s.client(lonely).must_find(NOTES, &kept).await?;
    }
    Ok(())
}

/// Writes continuously for `ms` milliseconds. Returns the longest duration of a write.
async fn longest_write(mut writer: Caller, s: Stage, ms: u64) -> Result<Duration, String> {
    let (until, mut longest) = (s.run.trace.now() + Duration::from_millis(ms), Duration::ZERO);
    while s.run.trace.now() < until {
        let began = s.run.trace.now();
        writer.write(NOTES).await?;
        longest = longest.max(s.run.trace.now() - began);
    }
    Ok(longest)
}

/// The link between the leader and one other member is broken. The clients of that member are served through the third
/// one, and the leader stays.
pub async fn a_member_that_the_leader_does_not_reach_serves_through_another(s: Stage) -> ScenarioResult {
    let leader = s.leader().await?;
    let (apart, term) = (s.others(leader)[0], s.machine(leader)?.group().and_then(|group| group.leading_term()));
    let mut kept = vec![s.client(apart).write(NOTES).await?];
    s.cut(&[leader], &[apart])?;
    // The members need a while to notice the broken connection.
    kept.push(s.client(apart).write(NOTES).await?);
    for _ in 0..10 {
        let (text, outcome) = s.client(apart).try_write(NOTES).await;
        expect(matches!(outcome, Outcome::Done(_)), format!("{text} was not acknowledged: {outcome}"))?;
        kept.push(text);
    }
    s.client(apart).must_find(NOTES, &kept).await?;
    let now = s.machine(leader)?.group().and_then(|group| group.leading_term());
    expect(now == term, format!("the leader of term {term:?} leads in {now:?}"))
}

/// Leadership is to move to a frozen member: the leader stays, and no write waits for the transfer.
pub async fn a_frozen_successor_holds_up_no_write(s: Stage) -> ScenarioResult {
    for _ in 0..3 {
        let leader = s.leader().await?;
        let to = s.others(leader)[0];
        let id = s.id(to)?;
        s.pause(to)?;
        s.client(leader).write(NOTES).await?;
        let writes = tokio::spawn(longest_write(s.client(leader), s.clone(), 2000));
        let answer = s.admin(leader, Request::Transfer(TransferTo { to: Some(id) })).await;
        expect(answer.is_err(), "leadership went to a machine that stands still")?;
        let longest = writes.await.map_err(|error| error.to_string())??;
        expect(longest < Duration::from_millis(120), format!("a write took {longest:?} meanwhile"))?;
        s.resume(to)?;
        s.wait(300).await;
    }
    Ok(())
}

/// The successor dies when it is named. The others elect one of them as soon as possible.
pub async fn a_successor_that_dies_when_it_is_named_is_replaced(s: Stage) -> ScenarioResult {
    let mut longest = Duration::ZERO;
    for _ in 0..12 {
        let leader = s.leader().await?;
        let to = s.others(leader)[0];
        let (id, group) = (s.id(to)?, s.machine(leader)?.group().ok_or("the leader does not serve")?);
        s.client(leader).write(NOTES).await?;
        s.until("the leader has a lease", || group.lease_ready()).await?;
        let stage = s.clone();
        let asked =
            tokio::spawn(async move { stage.admin(leader, Request::Transfer(TransferTo { to: Some(id) })).await });
        // The leader gives up its lease when it names the successor, and the message takes a millisecond.
        while group.lease_ready() {
            tokio::time::sleep(Duration::from_micros(100)).await;
        }
        s.kill(to)?;
        let began = s.run.trace.now();
        s.client(leader).write(NOTES).await?;
        longest = longest.max(s.run.trace.now() - began);
        let answer = asked.await.map_err(|error| error.to_string())?;
        expect(answer.is_err(), "leadership went to a machine that was killed")?;
        s.start(to)?;
        s.serves(to).await?;
        s.wait(400).await;
    }
    s.note(format!("the longest time without a leader was {longest:?}"));
    expect(longest < Duration::from_millis(280), format!("nobody took writes for {longest:?}"))
}

/// A member requests votes as a successor that no leader has named: the leader's lease holds against it.
pub async fn a_late_successor_does_not_unseat_the_leader(s: Stage) -> ScenarioResult {
    for _ in 0..5 {
        let leader = s.leader().await?;
        let late = s.others(leader)[0];
        s.client(leader).write(NOTES).await?;
        let group = s.machine(late)?.group().ok_or("it does not serve")?;
        s.until("it follows the leader", || group.leader().is_some()).await?;
        s.cut(&[leader], &[late])?;
        let before = s.run.oracles.main.elections.count();
        group.ask_for_votes_as_successor().await;
        s.wait(100).await;
        let after = s.run.oracles.main.elections.count();
        expect(before == after, format!("machine {late} leads, and the voters had promised not to elect it"))?;
        s.client(leader).write(NOTES).await?;
        s.mend()?;
    }
    Ok(())
}
