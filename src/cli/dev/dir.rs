//! The directory of a development group and the places of its members. A marker file ensures that `--fresh` deletes
//! only what `quorate dev` has created, and a lock that two groups cannot share it.

use std::fs::{File, TryLockError};
use std::io::{Read, Seek, Write};
use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};

use super::certificates::Certificates;

const MARKER: &str = ".quorate-dev";
const DEFAULT_MEMBERS: u16 = 3;
const DEFAULT_BASE_PORT: u16 = 7001;
pub(super) const MAX_BASE_PORT: u16 = 55_000;
pub(super) const MAX_SITES: u16 = quorate_keyspace::sites::MAX_SITES as u16;
/// The distance between the ports of two sites. By default, all stay below 7100, where the manual puts the ports of
/// tenants.
const SITE_PORTS: u16 = 10;

/// The requested options; `None` keeps the previous value or uses the default.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Shape {
    pub(super) members: Option<u16>,
    pub(super) base_port: Option<u16>,
    /// Whether the last member of a new group is a witness.
    pub(super) has_witness: bool,
}

/// A marked and locked directory.
#[derive(Debug)]
pub(super) struct DevDir {
    path: PathBuf,
    members: u16,
    base_port: u16,
    /// The number of the member that is a witness.
    witness: Option<u16>,
    certificates: Option<Certificates>,
    /// Holds the lock.
    _marker: File,
}

impl DevDir {
    pub(super) fn open(path: &Path, wished: Shape, fresh: bool) -> anyhow::Result<Self> {
        let shown = path.display();
        std::fs::create_dir_all(path).with_context(|| format!("cannot create {shown}"))?;
        let path = path.canonicalize().with_context(|| format!("cannot open {shown}"))?;
        let marker = path.join(MARKER);
        let is_empty = std::fs::read_dir(&path)?.next().is_none();
        if !is_empty && !marker.is_file() {
            bail!("{shown} is not empty and was not created by 'quorate dev': choose another directory with --dir");
        }
        let mut file = File::options().read(true).write(true).create(true).truncate(false).open(&marker)?;
        match file.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => bail!("another 'quorate dev' is running in {shown}"),
            Err(TryLockError::Error(error)) => return Err(error).context(format!("cannot lock {shown}")),
        }
        if fresh {
            wipe(&path)?;
        }
        let mut text = String::new();
        file.read_to_string(&mut text).with_context(|| format!("cannot read {}", marker.display()))?;
        // After a failed first start, for example because a port was in use, there is a marker but no member: then the
        // old options do not apply.
        let is_new = fresh || !has_members(&path)?;
        let kept = if is_new { Shape::default() } else { read_marker(&text) };
        if let (Some(kept), Some(wished)) = (kept.base_port, wished.base_port)
            && kept != wished
        {
            bail!("the cluster in {shown} uses ports from {kept} on: omit --base-port, or delete it with --fresh");
        }

        let members = wished.members.or(kept.members).unwrap_or(DEFAULT_MEMBERS);
        let witness = if is_new { wished.has_witness.then_some(members) } else { marker_value(&text, "witness") };
        if wished.has_witness && witness.is_none() {
            bail!("the cluster in {shown} has no witness: omit --witness, or delete it with --fresh");
        }
        if witness.is_some() && members < DEFAULT_MEMBERS {
            bail!("a witness needs two other members: raise --members to 3 or more");
        }

        let dir = DevDir {
            members,
            witness,
            base_port: kept.base_port.or(wished.base_port).unwrap_or(DEFAULT_BASE_PORT),
            path,
            certificates: None,
            _marker: file.try_clone()?,
        };
        let mut text = format!(
            "# Created by 'quorate dev', which may delete files in this directory.\nmembers = {}\nbase-port = {}\n",
            dir.members, dir.base_port
        );
        text.extend(witness.map(|number| format!("witness = {number}\n")));
        file.rewind()?;
        file.set_len(0)?;
        file.write_all(text.as_bytes())?;
        Ok(dir)
    }

    /// Creates certificates for the members.
    pub(super) fn use_tls(&mut self) -> anyhow::Result<()> {
        self.certificates = Some(Certificates::create(&self.path)?);
        Ok(())
    }

    /// The number of sites to run: as requested, or as before. `None` for a single group.
    pub(super) fn sites(&self, wished: Option<u16>) -> anyhow::Result<Option<u16>> {
        let shown = self.path.display();
        let kept = (0..MAX_SITES).rfind(|index| has_members(&site_path(&self.path, *index)).unwrap_or(false));
        match (kept.map(|last| (last + 1).max(2)), wished) {
            (None, Some(_)) if has_members(&self.path)? => {
                bail!("{shown} holds a cluster without sites: delete it with --fresh, or choose another --dir")
            }
            (Some(kept), Some(wished)) if wished < kept => {
                bail!("{shown} holds {kept} sites: omit --sites, or delete them with --fresh")
            }
            (kept, wished) => Ok(wished.or(kept)),
        }
    }

    /// The directory of a site, counted from 0. It shares the lock and the certificates.
    pub(super) fn site(&self, index: u16) -> anyhow::Result<Self> {
        let (path, base_port) = (site_path(&self.path, index), self.base_port + SITE_PORTS * index);
        if base_port > MAX_BASE_PORT {
            bail!("the ports of site {} would be too high: lower --base-port", site_name(index));
        }
        std::fs::create_dir_all(&path).with_context(|| format!("cannot create {}", path.display()))?;
        let (certificates, _marker) = (self.certificates.clone(), self._marker.try_clone()?);
        Ok(Self { path, members: self.members, base_port, witness: self.witness, certificates, _marker })
    }

    pub(super) fn slots(&self) -> Vec<Slot> {
        let slot = |number| Slot {
            number,
            port: self.base_port + number - 1,
            is_witness: self.witness == Some(number),
            root: self.path.clone(),
            certificates: self.certificates.clone(),
        };
        (1..=self.members).map(slot).collect()
    }
}

/// The name of a site, counted from 0.
pub(super) fn site_name(index: u16) -> char {
    char::from(b'a' + index as u8)
}

fn site_path(root: &Path, index: u16) -> PathBuf {
    root.join(format!("site-{}", site_name(index)))
}

fn marker_value(text: &str, name: &str) -> Option<u16> {
    let (_, value) = text.lines().filter_map(|line| line.split_once(" = ")).find(|(key, _)| *key == name)?;
    value.trim().parse().ok()
}

fn read_marker(text: &str) -> Shape {
    Shape { members: marker_value(text, "members"), base_port: marker_value(text, "base-port"), ..Shape::default() }
}

/// The existing directories of sites, without links.
fn site_dirs(root: &Path) -> impl Iterator<Item = PathBuf> {
    let paths = (0..MAX_SITES).map(move |index| site_path(root, index));
    paths.filter(|path| path.symlink_metadata().is_ok_and(|found| found.is_dir()))
}

/// Whether a member was ever started here.
fn has_members(path: &Path) -> std::io::Result<bool> {
    if site_dirs(path).any(|site| has_members(&site).unwrap_or(false)) {
        return Ok(true);
    }
    for entry in std::fs::read_dir(path)? {
        if entry?.file_name().to_str().is_some_and(|name| name.starts_with("member-")) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Deletes the files of members, and nothing else.
fn wipe(path: &Path) -> anyhow::Result<()> {
    for site in site_dirs(path) {
        wipe(&site)?;
        // It stays if it has other files.
        let _ = std::fs::remove_dir(site);
    }
    for entry in std::fs::read_dir(path)? {
        let entry = entry?;
        let name = entry.file_name();
        let Some(rest) = name.to_str().and_then(|name| name.strip_prefix("member-")) else { continue };
        let number = rest.strip_suffix(".log").unwrap_or(rest);
        if number.is_empty() || !number.bytes().all(|byte| byte.is_ascii_digit()) {
            continue;
        }
        let path = entry.path();
        // Do not follow links: their targets were not created here.
        let gone =
            if entry.file_type()?.is_dir() { std::fs::remove_dir_all(&path) } else { std::fs::remove_file(&path) };
        gone.with_context(|| format!("cannot delete {}", path.display()))?;
    }
    Ok(())
}

/// The place of one member.
#[derive(Clone, Debug)]
pub(super) struct Slot {
    /// Counted from 1. Usually equal to the member's id, but the group assigns ids.
    pub(super) number: u16,
    /// Client port.
    pub(super) port: u16,
    pub(super) is_witness: bool,
    root: PathBuf,
    certificates: Option<Certificates>,
}

impl Slot {
    pub(super) fn client(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    pub(super) fn peer(&self) -> String {
        format!("127.0.0.1:{}", self.port + 10_000)
    }

    pub(super) fn admin(&self) -> String {
        format!("127.0.0.1:{}", self.admin_port())
    }

    pub(super) fn admin_port(&self) -> u16 {
        self.port + 1_000
    }

    pub(super) fn admin_url(&self) -> String {
        format!("{}://{}", if self.certificates.is_some() { "https" } else { "http" }, self.admin())
    }

    /// The certificate authority, if it uses TLS.
    pub(super) fn cacert(&self) -> Option<PathBuf> {
        self.certificates.as_ref().map(|certificates| certificates.authority.clone())
    }

    /// The flags with which other commands reach this member, each after a space.
    pub(super) fn admin_flags(&self) -> String {
        match self.cacert() {
            Some(cacert) => format!(" --admin {} --cacert {}", self.admin_url(), cacert.display()),
            None if self.admin_port() == 8001 => String::new(),
            None => format!(" --admin {}", self.admin_url()),
        }
    }

    /// The command that connects a client.
    pub(super) fn redis_cli(&self) -> String {
        let tls = self.cacert().map(|cacert| format!(" --tls --cacert {}", cacert.display()));
        format!("redis-cli -p {}{}", self.port, tls.unwrap_or_default())
    }

    fn data_path(&self) -> PathBuf {
        self.root.join(format!("member-{}", self.number))
    }

    pub(super) fn log_path(&self) -> String {
        self.root.join(format!("member-{}.log", self.number)).display().to_string()
    }

    /// True if it already belongs to a group.
    pub(super) fn has_identity(&self) -> bool {
        self.data_path().join("IDENTITY").exists()
    }

    /// The flags of `serve` that never change.
    pub(super) fn arguments(&self) -> Vec<String> {
        let mut arguments = [
            "serve",
            "--exit-with-parent",
            "--dir",
            &self.data_path().display().to_string(),
            "--peer",
            &self.peer(),
            "--admin",
            &self.admin(),
            if self.certificates.is_some() { "--tls-port" } else { "--port" },
            &self.port.to_string(),
        ]
        .map(str::to_owned)
        .to_vec();
        arguments.extend(self.certificates.iter().flat_map(Certificates::arguments));
        arguments
    }

    /// The port that is this much above the client port, if it is free.
    pub(super) fn free_port(&self, offset: u16) -> Option<u16> {
        let port = self.port.checked_add(offset)?;
        TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok().then_some(port)
    }

    /// Reports a port that another program uses, before anything is started.
    pub(super) fn check_ports(&self) -> anyhow::Result<()> {
        for port in [self.port, self.port + 10_000, self.port + 1_000] {
            TcpListener::bind((Ipv4Addr::LOCALHOST, port))
                .with_context(|| format!("port {port} is not available; choose other ports with --base-port"))?;
        }
        Ok(())
    }
}
