//! `quorate dev --sites`: several groups, whose tenants `default` are sites of each other.
//!
//! A thread observes each group. The sites reach each other only through the proxies of [`Network`].

use std::fs::{File, TryLockError};
use std::io::Write;
use std::net::{Ipv4Addr, TcpListener};
use std::path::Path;
use std::sync::mpsc::{Receiver, channel};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use quorate_link::address::Credentials;
use quorate_link::sites::{Created, NewSite, Reach};

use super::dir::{DevDir, Slot, site_name};
use super::network::Network;
use super::{Dev, FIRST_START, Group, Message, TICK, say, watch};
use crate::cli::http::{self, Client, Problem, refused};
use crate::cli::site::fetch;

/// The proxy of a member listens this much above its client port.
const PROXY_OFFSET: u16 = 5;
/// `--cut` and `--heal` create these files, and the running process deletes them when it has obeyed.
const CUT: &str = "cut-requested";
const HEAL: &str = "heal-requested";
/// The running process locks this file while it connects the sites. If that fails, it writes the reason into the file.
const JOINING: &str = "sites-joining";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Parses `100ms` or `2s`.
pub(super) fn parse_delay(text: &str) -> Result<Duration, &'static str> {
    let (number, unit_ms) = text.strip_suffix("ms").map_or((text.strip_suffix('s'), 1000), |number| (Some(number), 1));
    let ms = number.and_then(|number| number.parse::<u16>().ok()).map(|number| u64::from(number) * unit_ms);
    // Sites give up on a connection that takes five seconds, and TLS needs several round trips.
    ms.filter(|ms| *ms <= 1000).map(Duration::from_millis).ok_or("expected a time of at most 1s, such as 100ms")
}

/// Asks the process that runs in this directory to cut or to heal its network.
pub(super) fn request(dir: &Path, cuts: bool) -> anyhow::Result<()> {
    let nobody = || format!("no 'quorate dev --sites' is running in {}: start it, or pass its --dir", dir.display());
    if !dir.join(format!("site-{}", site_name(0))).is_dir() {
        bail!(nobody());
    }
    // The wait comes first, so that an interrupted command leaves no request behind.
    wait_for_join(dir)?;

    let file = dir.join(if cuts { CUT } else { HEAL });
    std::fs::write(&file, "").with_context(|| format!("cannot write {}", file.display()))?;
    let mut began = Instant::now();
    while file.exists() {
        // The process may have started only after this command.
        if wait_for_join(dir)? {
            began = Instant::now();
        }
        if began.elapsed() > REQUEST_TIMEOUT && std::fs::remove_file(&file).is_ok() {
            bail!(nobody());
        }
        thread::sleep(TICK / 5);
    }

    let problem = std::fs::read_to_string(dir.join(JOINING)).unwrap_or_default();
    if !problem.is_empty() {
        eprintln!("warning: the sites did not connect at their start: {problem}");
    }
    say(format_args!("{}", network_state(cuts)));
    Ok(())
}

/// Waits while a process connects the sites in this directory. Returns whether it had to wait.
fn wait_for_join(dir: &Path) -> anyhow::Result<bool> {
    let path = dir.join(JOINING);
    let Ok(file) = File::open(&path) else { return Ok(false) };

    let is_joining = matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock));
    if is_joining {
        say(format_args!("Waiting until the sites have joined."));
        file.lock_shared().with_context(|| format!("cannot lock {}", path.display()))?;
    }
    Ok(is_joining)
}

/// Makes `--cut` and `--heal` wait until the returned file is closed.
fn begin_join(dir: &Path) -> anyhow::Result<File> {
    let path = dir.join(JOINING);
    let file = File::create(&path).with_context(|| format!("cannot create {}", path.display()))?;
    file.lock().with_context(|| format!("cannot lock {}", path.display()))?;
    Ok(file)
}

fn network_state(is_cut: bool) -> &'static str {
    if is_cut { "The network between the sites is cut." } else { "The network between the sites works again." }
}

/// Runs this many sites until a request to stop.
pub(super) fn run(options: &Dev, root: &DevDir, count: u16, signals: &Receiver<Message>) -> anyhow::Result<()> {
    if root.slots().len() > PROXY_OFFSET.into() {
        bail!("a site of 'quorate dev' has at most {PROXY_OFFSET} members: lower --members");
    }
    let mut joining = Some(begin_join(&options.dir)?);
    let dirs = (0..count).map(|index| root.site(index)).collect::<anyhow::Result<Vec<_>>>()?;
    let slots: Vec<Vec<Slot>> = dirs.iter().map(DevDir::slots).collect();
    let network = Network::new(options.site_delay.unwrap_or_default());
    for slot in slots.iter().flatten() {
        slot.check_ports()?;
        let port = slot.port + PROXY_OFFSET;
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port))
            .with_context(|| format!("port {port} is not available; choose other ports with --base-port"))?;
        network.proxy(listener, (Ipv4Addr::LOCALHOST, slot.port).into());
    }
    let (started, starts) = channel();
    let (mut stops, mut groups) = (Vec::new(), Vec::new());
    for (dir, index) in dirs.into_iter().zip(0..) {
        let ((sender, messages), started) = (channel(), started.clone());
        stops.push(sender.clone());
        let mut options = options.clone();
        options.dir.push(format!("site-{}", site_name(index)));
        let mut group = Group::new(options, dir, format!("site {}: ", site_name(index)), sender, messages);
        groups.push(thread::spawn(move || {
            let result = group.start().and_then(|has_started| {
                if !has_started || started.send((index, group.members())).is_err() {
                    return Ok(());
                }
                // The sites connect meanwhile.
                group.options.shards.map(|shards| group.reshard(shards)).transpose()?;
                group.observe(None)
            });
            group.stop();
            result
        }));
    }
    let (mut tables, mut connecting) = (Vec::new(), None::<JoinHandle<Result<(), Problem>>>);
    while signals.recv_timeout(TICK).is_err() && !groups.iter().any(JoinHandle::is_finished) {
        for table in starts.try_iter() {
            tables.push(table);
            if tables.len() == slots.len() {
                let (slots, password) = (slots.clone(), password_in(&options.serve_flags));
                connecting = Some(thread::spawn(move || connect(&slots, password)));
            }
        }
        if let Some(Ok(connected)) = connecting.take_if(|thread| thread.is_finished()).map(JoinHandle::join)
            && let Some(mut lock) = joining.take()
        {
            match connected {
                Ok(()) => say(format_args!("All {count} sites are connected.")),
                Err(problem) => {
                    say(format_args!("The sites are not connected: {problem}"));
                    let _ = write!(lock, "{problem}");
                }
            }
            tables.sort();
            introduce(options, &slots, &tables);
        }
        for (file, cuts) in [(CUT, true), (HEAL, false)].map(|(name, cuts)| (options.dir.join(name), cuts)) {
            // An earlier cut would keep the sites from joining.
            if joining.is_none() && file.exists() {
                (if cuts { Network::cut } else { Network::heal })(&network);
                say(format_args!("{}", network_state(cuts)));
                let _ = std::fs::remove_file(file);
            }
        }
    }
    // A second signal makes the groups kill their members.
    let stop_all = || stops.iter().for_each(|stop| drop(stop.send(Message::Stop)));
    stop_all();
    while !groups.iter().all(JoinHandle::is_finished) {
        if signals.recv_timeout(TICK).is_ok() {
            stop_all();
        }
    }
    groups.into_iter().try_for_each(|group| group.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
}

/// The password of `default`, if the members get one.
fn password_in(flags: &[String]) -> Option<String> {
    let mut words = flags.iter().flat_map(|flag| flag.splitn(if flag.starts_with("--") { 2 } else { 1 }, '='));
    let given = words.find(|word| *word == "--requirepass").and_then(|_| words.next());
    given.map(str::to_owned).or_else(|| std::env::var("QUORATE_REQUIREPASS").ok()).filter(|word| !word.is_empty())
}

/// Makes each group a site, and waits until all are connected. Retries while groups elect leaders or raise their level.
fn connect(sites: &[Vec<Slot>], password: Option<String>) -> Result<(), Problem> {
    let authorities = sites[0][0].cacert().and_then(|file| std::fs::read_to_string(file).ok());
    let credentials = Credentials { password, authorities, ..Credentials::default() };
    let mut members = Vec::new();
    for (slots, index) in sites.iter().zip(0..) {
        let addresses = slots.iter().map(|slot| format!("127.0.0.1:{}", slot.port + PROXY_OFFSET)).collect();
        let name = site_name(index).to_string();
        let site = NewSite { name, addresses, credentials: credentials.clone(), ..NewSite::default() };
        members.push((watch::client(&slots[0].admin_url(), slots[0].cacert(), http::TIMEOUT)?, site));
    }
    let retry = |attempt: &dyn Fn() -> Result<(), Problem>| {
        let began = Instant::now();
        loop {
            match attempt() {
                Err(_) if began.elapsed() < FIRST_START => thread::sleep(2 * TICK),
                done => return done,
            }
        }
    };
    for (client, site) in &members {
        let (first_client, first) = &members[0];
        retry(&|| enlist(client, site, first_client, first))?;
    }
    members.iter().try_for_each(|(client, site)| {
        let late = || refused("not_ready", format!("see 'quorate site status' at site {}", site.name), "");
        retry(&|| fetch(client)?.filter(|site| site.is_ready()).map(drop).ok_or_else(late))
    })
}

fn enlist(client: &Client, site: &NewSite, first_client: &Client, first: &NewSite) -> Result<(), Problem> {
    if fetch(client)?.is_some() {
        // Each start has new certificates, and perhaps other members.
        let reach = Reach { addresses: site.addresses.clone(), credentials: site.credentials.clone() };
        return client.patch("/v1/site", &reach).map(drop);
    }
    // If the first site exists, this only returns its token.
    let created: Created = http::view(first_client, first_client.post("/v1/site", first)?)?;
    if site.name != first.name {
        let joining = NewSite { token: Some(created.token), via: first.addresses.clone(), ..site.clone() };
        client.post("/v1/site/join", &joining)?;
    }
    Ok(())
}

/// Prints the members of each site, and some commands to try.
fn introduce(options: &Dev, sites: &[Vec<Slot>], tables: &[(u16, String)]) {
    for (slots, (index, table)) in sites.iter().zip(tables) {
        say(format_args!("\nSite {}\n{table}", site_name(*index)));
        say(format_args!("Connect:      {}", slots[0].redis_cli()));
        say(format_args!("Dashboard:    {}/", slots[0].admin_url()));
        say(format_args!("Inspect:      quorate site status{}", slots[0].admin_flags()));
    }
    let is_default = options.dir == Path::new(super::DEFAULT_DIR);
    let dir = if is_default { String::new() } else { format!(" --dir {}", options.dir.display()) };
    say(format_args!("\nRound trip:   {} ms between sites", options.site_delay.unwrap_or_default().as_millis()));
    say(format_args!("Cut:          quorate dev --cut{dir}"));
    say(format_args!("Heal:         quorate dev --heal{dir}"));
    say(format_args!("Logs:         {}", options.dir.join("site-*/member-*.log").display()));
    say(format_args!("Stop:         Ctrl-C\n"));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_delay_needs_a_unit_and_has_a_limit() {
        assert_eq!(["100ms", "1s", "0ms"].map(|text| parse_delay(text).unwrap().as_millis()), [100, 1000, 0]);
        assert!(["100", "ms", "-1ms", "2s", "1m"].iter().all(|text| parse_delay(text).is_err()));
    }

    #[test]
    fn the_password_is_found_in_both_forms() {
        for line in ["--zone a --requirepass p=w", "--requirepass=p=w --zone a"] {
            assert_eq!(password_in(&Vec::from_iter(line.split(' ').map(str::to_owned))).as_deref(), Some("p=w"));
        }
    }
}
