//! TLS: clients, admin HTTP and peers, with certificates that are made here.

use crate::BINARY;
use crate::common::certificates::{Authority, Certificate, files, named};
use crate::common::{quorate, with_one_command_line};
use quorate_testkit::cli::said;
use quorate_testkit::figures::metric;
use quorate_testkit::ports::PortBlock;
use quorate_testkit::process::Process;
use quorate_testkit::replies::ok;
use quorate_testkit::resp::{decode, encode, reply_length, split_line};
use quorate_testkit::tcp_proxy::{TcpProxy, three_members_behind_tcp_proxies};
use quorate_testkit::tenants::create;
use quorate_testkit::{Cluster, ClusterOptions, Conn, Member, TIMEOUT, Value, http, wait_until};
use rcgen::{CertificateParams, ExtendedKeyUsagePurpose, date_time_ymd};
use rustix::process::Signal;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use std::fs;
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

/// A client with TLS.
struct Secure(StreamOwned<ClientConnection, TcpStream>);

impl Secure {
    /// Connects. An error of the server can show only in the first call.
    fn open(addr: SocketAddr, trusted: &Path, own: Option<&Certificate>) -> io::Result<Secure> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(CertificateDer::pem_file_iter(trusted).unwrap().map(Result::unwrap));
        let config = ClientConfig::builder_with_provider(quorate::tls::provider())
            .with_safe_default_protocol_versions()
            .unwrap();
        Secure::with(addr, config.with_root_certificates(roots).with_no_client_auth(), own)
    }

    fn with(addr: SocketAddr, mut config: ClientConfig, own: Option<&Certificate>) -> io::Result<Secure> {
        if let Some(own) = own {
            let chain = CertificateDer::pem_file_iter(&own.file).unwrap().map(Result::unwrap).collect();
            let key = PrivateKeyDer::from_pem_file(&own.key).unwrap();
            let key = quorate::tls::provider().key_provider.load_private_key(key).unwrap();
            // Unlike rustls' builder, this accepts a key that does not fit the certificate.
            config.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(CertifiedKey::new(chain, key)));
        }
        let mut session = ClientConnection::new(Arc::new(config), ServerName::try_from("localhost").unwrap()).unwrap();
        let mut stream = TcpStream::connect(addr)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        session.complete_io(&mut stream)?;
        Ok(Secure(StreamOwned::new(session, stream)))
    }

    fn cmd(&mut self, line: &str) -> io::Result<Value> {
        self.0.write_all(&encode(&split_line(line)))?;
        let mut reply = Vec::new();
        while reply_length(&reply)?.is_none() {
            let mut piece = [0; 4096];
            match self.0.read(&mut piece)? {
                0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                read => reply.extend_from_slice(&piece[..read]),
            }
        }
        decode(&reply)
    }

    /// The certificate of the server.
    fn certificate(&self) -> Vec<u8> {
        self.0.conn.peer_certificates().unwrap()[0].to_vec()
    }
}

fn der(certificate: &Certificate) -> Vec<u8> {
    CertificateDer::from_pem_file(&certificate.file).unwrap().to_vec()
}

/// Starts one member with a plain port and one for TLS.
fn secure_member(certificate: &Certificate, authority: &Authority) -> (Cluster, SocketAddr) {
    let mut cluster = Cluster::prepare(ClusterOptions::new(BINARY).members(1));
    let port = cluster.ports.next_port();
    let member = &mut cluster.members[0];
    member.command_mut().extend(["--tls-port".to_owned(), port.to_string()]);
    member.command_mut().extend(files(certificate, authority));
    member.start();
    member.wait_ready();
    (cluster, SocketAddr::from(([127, 0, 0, 1], port)))
}

#[test]
fn clients_are_authenticated_by_their_certificates() {
    let dir = tempfile::tempdir().unwrap();
    let (ours, theirs) = (Authority::new(dir.path(), "ours"), Authority::new(dir.path(), "theirs"));
    let (cluster, addr) = secure_member(&ours.certificate("server"), &ours);
    let mut plain = cluster.members[0].conn();
    let (good, wrong, old) = (ours.certificate("good"), theirs.certificate("wrong"), ours.expired("old"));
    let ping = |own: Option<&Certificate>| Secure::open(addr, &ours.file, own).and_then(|mut conn| conn.cmd("PING"));
    let pong = Value::Simple("PONG".into());

    assert_eq!(ping(Some(&good)).unwrap(), pong);
    assert!(ping(None).is_err() && ping(Some(&wrong)).is_err() && ping(Some(&old)).is_err());
    assert!(Secure::open(addr, &theirs.file, Some(&good)).is_err(), "the server has no certificate of that authority");

    assert_eq!(plain.cmd("CONFIG SET tls-auth-clients optional").unwrap(), Value::ok());
    assert_eq!((ping(None).unwrap(), ping(Some(&good)).unwrap()), (pong.clone(), pong.clone()));
    assert!(ping(Some(&wrong)).is_err() && ping(Some(&old)).is_err());

    assert_eq!(plain.cmd("CONFIG SET tls-auth-clients no").unwrap(), Value::ok());
    assert_eq!(ping(None).unwrap(), pong);

    let mut confused = Conn::open(addr).unwrap();
    assert!(confused.cmd("PING").is_err(), "no reply without TLS");
    let mut conn = Secure::open(addr, &ours.file, None).unwrap();
    assert_eq!(conn.cmd("SET k v").unwrap(), Value::ok());
    let long = "x".repeat(300_000);
    assert_eq!(conn.cmd(&format!("SET long {long}")).unwrap(), Value::ok());
    assert_eq!(conn.cmd("GET long").unwrap(), Value::bulk(long));
    assert_eq!(plain.cmd("GET k").unwrap(), Value::bulk("v"));
}

#[test]
fn the_sentinel_port_can_require_tls() {
    let dir = tempfile::tempdir().unwrap();
    let (ours, theirs) = (Authority::new(dir.path(), "ours"), Authority::new(dir.path(), "theirs"));
    let mut cluster = Cluster::prepare(ClusterOptions::new(BINARY).members(1).sentinels().args("--tls-sentinel yes"));
    let (addr, member) = (cluster.sentinels()[0], &mut cluster.members[0]);
    member.command_mut().extend(files(&ours.certificate("server"), &ours));
    member.start();
    member.wait_ready();
    wait_until("the Sentinel port is open", || TcpStream::connect(addr).ok());
    let ask = "SENTINEL GET-MASTER-ADDR-BY-NAME mymaster";
    let master = |own: Option<&Certificate>| Secure::open(addr, &ours.file, own).and_then(|mut conn| conn.cmd(ask));
    assert_eq!(
        master(Some(&ours.certificate("good"))).unwrap().items()[1],
        Value::bulk(member.client.port().to_string())
    );
    assert!(master(None).is_err() && master(Some(&theirs.certificate("wrong"))).is_err());
    assert!(Conn::open(addr).unwrap().cmd(ask).is_err(), "no reply without TLS");
}

#[test]
fn certificates_are_replaced_while_the_server_runs() {
    let dir = tempfile::tempdir().unwrap();
    let authority = Authority::new(dir.path(), "authority");
    let (first, second) = (authority.certificate("first"), authority.certificate("second"));
    let used = Certificate { file: dir.path().join("used.crt"), key: dir.path().join("used.key") };
    let replace = |by: &Certificate| {
        fs::copy(&by.file, &used.file).unwrap();
        fs::copy(&by.key, &used.key).unwrap();
    };
    replace(&first);
    let (cluster, addr) = secure_member(&used, &authority);
    let connect = || Secure::open(addr, &authority.file, Some(&first)).unwrap();
    let mut open = connect();
    assert_eq!(open.certificate(), der(&first));

    replace(&second);
    wait_until("the new certificate is used", || (connect().certificate() == der(&second)).then_some(()));
    assert_eq!(open.cmd("PING").unwrap(), Value::Simple("PONG".into()), "open connections continue");

    fs::write(&used.file, "nonsense").unwrap();
    let complaint = format!("{} contains no certificate", used.file.display());
    wait_until("the member reports the invalid file", || {
        cluster.members[0].output().contains(&complaint).then_some(())
    });
    assert_eq!(connect().certificate(), der(&second), "the previous certificate stays in use");

    let mut conn = cluster.members[0].conn();
    let change = format!("CONFIG SET tls-cert-file {} tls-key-file {}", first.file.display(), first.key.display());
    assert_eq!(conn.cmd(&change).unwrap(), Value::ok());
    assert_eq!(connect().certificate(), der(&first));
    for bad in [dir.path().join("missing"), second.file.clone()] {
        let refused = conn.cmd(&format!("CONFIG SET tls-cert-file {}", bad.display())).unwrap();
        let reason = refused.error().expect("an error");
        assert!(reason.contains("Unable to update TLS") && reason.contains(&bad.display().to_string()), "{reason}");
    }
    assert_eq!(connect().certificate(), der(&first));

    let short = authority.nearly_expired("short");
    let change = format!("CONFIG SET tls-cert-file {} tls-key-file {}", short.file.display(), short.key.display());
    assert_eq!(conn.cmd(&change).unwrap(), Value::ok());
    wait_until("the member warns that the certificate expires", || {
        cluster.members[0].output().contains("the TLS certificate expires soon").then_some(())
    });
    let now = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs_f64();
    let [start, expiry] =
        ["start", "expiry"].map(|end| metric(&cluster.members[0], &format!("quorate_certificate_{end}_time_seconds")));
    assert!(0.0 < start && start < now && now < expiry && expiry < now + 14.0 * 86_400.0, "{start} to {expiry}");
}

#[test]
fn a_member_accepts_no_certificate_that_other_members_would_refuse() {
    let dir = tempfile::tempdir().unwrap();
    let (ours, theirs) = (Authority::new(dir.path(), "ours"), Authority::new(dir.path(), "theirs"));
    let check = |certificate: &Certificate, mode: &str| {
        let data = dir.path().join("data").display().to_string();
        let mut words = ["serve", "--check-config", "--bootstrap", "--dir", &data, "--tls-replication", mode]
            .map(str::to_owned)
            .to_vec();
        words.extend(files(certificate, &ours));
        let output = quorate(&words.iter().map(String::as_str).collect::<Vec<_>>());
        (output.status.success(), said(&output))
    };
    let mut of_server = named("of-server");
    of_server.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    for (certificate, why) in [
        (ours.expired("old"), "certificate expired"),
        (theirs.certificate("wrong"), "no authority in"),
        (ours.sign("of-server", of_server), "extended key usage"),
    ] {
        for mode in ["yes", "optional"] {
            let (valid, report) = check(&certificate, mode);
            assert!(!valid && report.contains("other members would refuse") && report.contains(why), "{report}");
        }
        let (valid, report) = check(&certificate, "no");
        assert!(valid, "only clients see it: {report}");
    }
    let (valid, report) = check(&ours.certificate("good"), "yes");
    assert!(valid, "{report}");
}

#[test]
fn migrate_uses_tls_if_tls_cluster_is_set() {
    let dir = tempfile::tempdir().unwrap();
    let authority = Authority::new(dir.path(), "authority");
    let (target, addr) = secure_member(&authority.certificate("target"), &authority);
    // It starts without any certificate.
    let source = Cluster::start(ClusterOptions::new(BINARY).members(1));
    let mut conn = source.members[0].conn();
    assert_eq!(conn.cmd("SET k v").unwrap(), Value::ok());
    let migrate = format!("MIGRATE {} {} k 0 60000", addr.ip(), addr.port());
    let reply = conn.cmd(&migrate).unwrap();
    assert!(reply.error().is_some_and(|error| error.starts_with("IOERR")), "{reply:?}");

    let own = authority.certificate("source");
    let set = format!(
        "CONFIG SET tls-cluster yes tls-ca-cert-file {} tls-key-file {} tls-cert-file",
        authority.file.display(),
        own.key.display()
    );
    for bad in [dir.path().join("missing"), authority.file.clone()] {
        let reply = conn.cmd(&format!("{set} {}", bad.display())).unwrap();
        assert!(reply.error().is_some_and(|error| error.contains("Unable to update TLS")), "{reply:?}");
    }
    assert_eq!(conn.cmd(&format!("{set} {}", own.file.display())).unwrap(), Value::ok());
    assert_eq!(conn.cmd(&migrate).unwrap(), Value::ok());
    assert_eq!(conn.cmd("EXISTS k").unwrap(), Value::Int(0));
    assert_eq!(target.members[0].conn().cmd("GET k").unwrap(), Value::bulk("v"));
}

/// Adds the flags for a group whose members use TLS among each other.
fn with_tls(member: &mut Member, certificate: &Certificate, authority: &Authority, mode: &str) {
    let flags = member.command_mut();
    flags.extend(files(certificate, authority));
    flags.extend(["--tls-replication".to_owned(), mode.to_owned()]);
}

#[test]
fn a_changed_byte_between_members_breaks_the_connection_and_not_the_data() {
    let dir = tempfile::tempdir().unwrap();
    let authority = Authority::new(dir.path(), "authority");
    let certificate = authority.certificate("member");
    let with_tls = |member: &mut Member| with_tls(member, &certificate, &authority, "yes");
    let (mut cluster, tcp_proxies) = three_members_behind_tcp_proxies(ClusterOptions::new(BINARY), with_tls);
    let value = "x".repeat(200_000);
    for round in 0..5 {
        tcp_proxies.iter().for_each(|tcp_proxy| tcp_proxy.change_after(50_000));
        let mut conn = cluster.members[round % 3].conn();
        // The outcome may be unknown, but nothing else may be stored.
        let _ = conn.cmd(&format!("SET key:{round} {value}")).unwrap();
    }
    assert!(tcp_proxies.iter().any(TcpProxy::has_changed));
    cluster.wait_healthy();
    wait_until("all members have the same data", || {
        let check = http::post(cluster.members[0].admin, "/v1/check", &serde_json::json!({})).ok()?;
        (check.json()["same"] == true).then_some(())
    });
    let mut conn = cluster.members[0].conn();
    for round in 0..5 {
        let stored = conn.cmd(&format!("GET key:{round}")).unwrap();
        assert!(stored == Value::Null || stored == Value::bulk(&value), "a changed value was stored");
    }
}

#[test]
fn a_group_changes_to_tls_member_by_member() {
    let dir = tempfile::tempdir().unwrap();
    let authority = Authority::new(dir.path(), "authority");
    let certificate = authority.certificate("member");
    let mut cluster = Cluster::start(ClusterOptions::new(BINARY));
    // Of the connections between the leader and the others.
    let wait_encrypted = |cluster: &Cluster, wanted: bool| {
        wait_until(&format!("encrypted: {wanted}"), || {
            let members = cluster.members[0].members()?;
            let encrypted = members.iter().filter(|member| member["encrypted"] == wanted);
            (encrypted.count() == 2).then_some(())
        });
    };
    wait_encrypted(&cluster, false);
    let mut number = 0;
    for mode in ["optional", "yes"] {
        for at in 0..3 {
            let member = &mut cluster.members[at];
            member.stop();
            if mode == "optional" {
                with_tls(member, &certificate, &authority, mode);
            } else {
                *member.command_mut().last_mut().unwrap() = mode.to_owned();
            }
            member.start();
            cluster.wait_healthy();
            number += 1;
            assert_eq!(cluster.members[at].conn().cmd("INCR n").unwrap(), Value::Int(number), "{mode} at {at}");
        }
    }
    wait_encrypted(&cluster, true);
    // A member without TLS stays out, and both sides say why.
    let member = &mut cluster.members[2];
    member.stop();
    *member.command_mut().last_mut().unwrap() = "no".to_owned();
    let before: Vec<usize> = cluster.members.iter().map(|member| member.output().len()).collect();
    cluster.members[2].start();
    let says = |at: usize, words: &str| cluster.members[at].output()[before[at]..].contains(words);
    wait_until("the member learns the reason", || says(2, "it requires TLS; set 'tls-replication'").then_some(()));
    let refusal = "it does not use TLS";
    wait_until("the others report it", || (says(0, refusal) || says(1, refusal)).then_some(()));
}

#[test]
fn initial_members_without_a_scheme_find_each_other_over_https() {
    let dir = tempfile::tempdir().unwrap();
    let authority = Authority::new(dir.path(), "authority");
    let certificate = authority.certificate("member");
    let mut cluster = with_one_command_line();
    for member in &mut cluster.members {
        member.command_mut().extend(files(&certificate, &authority));
        member.command_mut().extend(["--tls-admin", "yes"].map(str::to_owned));
        member.start();
    }
    let wait_for = |member: &Member, command: &str, reply: Value| {
        wait_until(&format!("{command} returns {reply:?}"), || {
            let answer = Conn::open(member.client).ok()?.cmd(command).ok()?;
            (answer == reply).then_some(())
        });
    };
    wait_for(&cluster.members[0], "SET k v", Value::ok());
    let (admin, cacert) = (cluster.members[1].admin.to_string(), authority.file.display().to_string());
    wait_until("all members vote", || {
        let output = quorate(&["member", "list", "--json", "--admin", &admin, "--cacert", &cacert]);
        let view: serde_json::Value = serde_json::from_slice(&output.stdout).ok()?;
        let voters = view["members"].as_array()?.iter().filter(|member| member["voter"] == true).count();
        (voters == 3 && view["changing"] == false).then_some(())
    });
    // Its disk is lost. With the same command line, it returns to its group.
    cluster.members[0].kill();
    fs::remove_dir_all(&cluster.members[0].dir).unwrap();
    cluster.members[0].start();
    wait_for(&cluster.members[0], "GET k", Value::bulk("v"));
}

#[test]
fn dev_starts_a_group_with_tls_on_all_ports() {
    let (ports, dir) = (PortBlock::take_base(), tempfile::tempdir().unwrap());
    let group = dir.path().join("group");
    let mut command = Command::new(BINARY);
    command.args(["dev", "--tls", "--members", "2", "--base-port", &ports.first().to_string(), "--dir"]).arg(&group);
    let mut dev = Process::spawn_group(command, &dir.path().join("output")).unwrap();
    let introduction = wait_until("the group is ready", || {
        assert!(dev.ended().is_none(), "it ended: {}", dev.output());
        Some(dev.output()).filter(|output| output.contains("Stop: "))
    });
    let authority = fs::canonicalize(group.join("ca.crt")).unwrap();
    let cacert = authority.display().to_string();
    assert!(
        introduction.contains(&format!("redis-cli -p {} --tls --cacert {cacert}", ports.first())),
        "{introduction}"
    );
    let [client, admin] = [0, 1000].map(|above| SocketAddr::from(([127, 0, 0, 1], ports.first() + above)));
    assert_eq!(Secure::open(client, &authority, None).unwrap().cmd("SET k v").unwrap(), Value::ok());

    let refused = http::get(admin, "/v1/status").unwrap();
    assert_eq!((refused.status, &refused.json()["code"]), (400, &"https_required".into()), "{refused:?}");
    let run = |args: &[&str]| {
        let output = Command::new(BINARY).args(args).output().unwrap();
        (output.status.success(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
    };
    let (url, backup) = (format!("https://{admin}"), dir.path().join("backup").display().to_string());
    let (done, members) = run(&["member", "list", "--admin", &url, "--cacert", &cacert]);
    assert!(done && members.contains("follower"), "{members}");
    let (done, said) = run(&["backup", &backup, "--admin", &url, "--cacert", &cacert]);
    assert!(done, "{said}");
    let other = Authority::new(dir.path(), "other");
    let (done, said) = run(&["status", "--admin", &url, "--cacert", &other.file.display().to_string()]);
    assert!(!done && said.contains("UnknownIssuer"), "{said}");
    dev.signal(Signal::INT);
    assert!(dev.wait_end(TIMEOUT).is_some_and(|status| status.success()), "{}", dev.output());
}

/// Appends the certificates of other authorities to the file of this one.
fn trust_also(authority: &Authority, others: &[&Authority]) {
    let all: String = [authority].iter().chain(others).map(|authority| authority.issuer.pem()).collect();
    fs::write(&authority.file, all).unwrap();
}

#[test]
fn one_self_signed_certificate_serves_all_ports_and_the_command_line() {
    let dir = tempfile::tempdir().unwrap();
    // As from `openssl req -x509`: an authority, without host names.
    let mut params = named("one");
    params.subject_alt_names.clear();
    let one = Authority::with(dir.path(), "one", params.clone(), None);
    let namesake = Authority::with(dir.path(), "namesake", params, None);
    let mut cluster = with_one_command_line();
    let addr = SocketAddr::from(([127, 0, 0, 1], cluster.ports.next_port()));
    cluster.members[1].command_mut().extend(["--tls-port".to_owned(), addr.port().to_string()]);
    for member in &mut cluster.members {
        with_tls(member, &one.itself(), &one, "yes");
        member.command_mut().extend(["--tls-admin", "yes"].map(str::to_owned));
        member.start();
    }
    let admin = cluster.members[1].admin.to_string();
    let list = |trusted: &Authority| {
        quorate(&["member", "list", "--json", "--admin", &admin, "--cacert", &trusted.file.display().to_string()])
    };
    wait_until("all members vote", || {
        let view: serde_json::Value = serde_json::from_slice(&list(&one).stdout).ok()?;
        (view["members"].as_array()?.iter().filter(|member| member["voter"] == true).count() == 3).then_some(())
    });
    assert!(said(&list(&namesake)).contains("not in the file of the authorities"), "{}", said(&list(&namesake)));

    // rustls' own verifier would refuse the server.
    let config = quorate::tls::Authorities::new(&fs::read(&one.file).unwrap()).unwrap().https_client().unwrap();
    let echo = |own: Certificate| Secure::with(addr, (*config).clone(), Some(&own))?.cmd("ECHO hello");
    assert_eq!(echo(one.itself()).unwrap(), Value::bulk("hello"));
    assert!(echo(namesake.itself()).is_err());
    assert!(echo(Certificate { key: namesake.itself().key, ..one.itself() }).is_err(), "a copy without the key");
}

#[test]
fn the_limits_in_the_certificate_of_an_authority_apply_when_it_is_presented() {
    let dir = tempfile::tempdir().unwrap();
    let limited = |name: &str, limit: fn(&mut CertificateParams)| {
        let mut params = named(name);
        limit(&mut params);
        Authority::with(dir.path(), name, params, None)
    };
    let old = limited("old", |params| params.not_after = date_time_ymd(2002, 1, 1));
    let server = limited("server", |params| params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth]);
    let client = limited("client", |params| params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth]);
    let elsewhere = limited("elsewhere", |params| params.subject_alt_names.truncate(1));
    let ours = Authority::new(dir.path(), "ours");
    trust_also(&ours, &[&old, &server, &client, &elsewhere]);
    let (mut cluster, addr) = secure_member(&ours.certificate("member"), &ours);
    let ping = |own: &Authority| Secure::open(addr, &ours.file, Some(&own.itself()))?.cmd("PING");
    assert!(ping(&client).is_ok() && ping(&old).is_err() && ping(&server).is_err());

    let member = &mut cluster.members[0];
    member.kill();
    member.command_mut().extend(["--tls-admin", "optional"].map(str::to_owned));
    member.start();
    member.wait_ready();
    let (admin, cacert) = (member.admin.to_string(), ours.file.display().to_string());
    for (own, words) in
        [(&server, "leader"), (&old, "expired"), (&client, "InvalidPurpose"), (&elsewhere, "not valid for name")]
    {
        let Certificate { file, key } = own.itself();
        let change = format!("CONFIG SET tls-cert-file {} tls-key-file {}", file.display(), key.display());
        assert_eq!(member.conn().cmd(&change).unwrap(), Value::ok());
        let status = said(&quorate(&["status", "--admin", &admin, "--cacert", &cacert]));
        assert!(status.contains(words), "{words}: {status}");
    }
}

#[test]
fn intermediates_in_the_file_of_the_authorities_complete_a_chain() {
    let dir = tempfile::tempdir().unwrap();
    let root = Authority::new(dir.path(), "root");
    let upper = Authority::with(dir.path(), "upper", named("upper"), Some(&root));
    let lower = Authority::with(dir.path(), "lower", named("lower"), Some(&upper));
    trust_also(&upper, &[&root, &lower]);
    let (_cluster, addr) = secure_member(&lower.certificate("server"), &upper);
    // The client knows only the root, and sends no intermediate either.
    let mut conn = Secure::open(addr, &root.file, Some(&lower.certificate("client"))).unwrap();
    assert_eq!(conn.cmd("SET k v").unwrap(), Value::ok());
    assert_eq!(conn.0.conn.peer_certificates().unwrap().len(), 3, "the root is not sent");
}

#[test]
fn an_unsupported_algorithm_is_named() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().display().to_string();
    let file = |name: &str| format!("{}/tests/it/security/certificates/{name}.pem", env!("CARGO_MANIFEST_DIR"));
    for own in [file("p521"), file("signed-by-p521")] {
        let tls = ["--tls-cert-file", &own, "--tls-key-file", &own, "--tls-ca-cert-file", &file("p521")];
        let output = quorate(
            &[&["serve", "--check-config", "--bootstrap", "--dir", &data, "--tls-replication", "yes"], &tls[..]]
                .concat(),
        );
        assert!(!output.status.success() && said(&output).contains("uses the curve P-521"), "{}", said(&output));
    }
}

#[test]
fn a_certificate_can_name_its_user() {
    let dir = tempfile::tempdir().unwrap();
    let ours = Authority::new(dir.path(), "ours");
    let (cluster, addr) = secure_member(&ours.certificate("server"), &ours);
    let mut plain = cluster.members[0].conn();
    let mut params = named("ann");
    params.subject_alt_names.push(rcgen::SanType::URI("spiffe://example.org/shop".try_into().unwrap()));
    let (ann, unknown) = (ours.sign("ann", params), ours.certificate("nobody"));
    let who = |own| Secure::open(addr, &ours.file, Some(own)).unwrap().cmd("ACL WHOAMI").unwrap();
    for name in ["ann", "spiffe://example.org/shop"] {
        ok(&mut plain, &format!("ACL SETUSER {name} on >secret +acl|whoami"));
    }
    for (field, user) in [("off", "default"), ("URI", "spiffe://example.org/shop"), ("CN", "ann")] {
        ok(&mut plain, &format!("CONFIG SET tls-auth-clients-user {field}"));
        assert_eq!((who(&ann), who(&unknown)), (Value::bulk(user), Value::bulk("default")), "{field}");
    }
    ok(&mut plain, "ACL SETUSER ann off");
    ok(&mut plain, "CONFIG SET requirepass sesame");
    assert!([&ann, &unknown].iter().all(|own| who(own).error() == Some("NOAUTH Authentication required.")));
}

#[test]
fn a_certificate_logs_in_only_to_its_tenant() {
    let dir = tempfile::tempdir().unwrap();
    let ours = Authority::new(dir.path(), "ours");
    let (mut cluster, shared) = secure_member(&ours.certificate("server"), &ours);
    let own = SocketAddr::from(([127, 0, 0, 1], cluster.ports.next_port()));
    let member = &cluster.members[0];
    create(member, &format!("shop --port {} --tls", own.port()));
    create(member, "blog");
    let mut plain = member.conn();
    ok(&mut plain, "CONFIG SET tls-auth-clients-user CN");
    for login in ["ACL WHOAMI", "AUTH shop.default shop", "AUTH blog.default blog"] {
        plain.cmd(login).unwrap();
        ok(&mut plain, "ACL SETUSER ann on >secret +@all");
    }
    let tenant_of = |addr, name: &str| {
        let mut conn = Secure::open(addr, &ours.file, Some(&ours.sign(name, named(name)))).unwrap();
        let info =
            conn.cmd("INFO all").unwrap().as_text().filter(|_| conn.cmd("ACL WHOAMI").unwrap() == Value::bulk("ann"));
        info.map(|info| info.lines().find_map(|line| line.strip_prefix("raft_tenant:")).unwrap_or("default").to_owned())
    };
    let names = ["shop.ann", "blog.ann", "ann"];
    assert_eq!(names.map(|name| tenant_of(shared, name).unwrap()), ["shop", "blog", "default"]);
    assert_eq!(names.map(|name| tenant_of(own, name)), [Some("shop".to_owned()), None, None]);
}
