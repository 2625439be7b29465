//! What TLS sessions of this member need, made from the files that the settings name.

use std::sync::Arc;
use std::time::Duration;

use rustls::client::Resumption;
use rustls::client::danger::ServerCertVerifier;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;
use rustls::{ALL_VERSIONS, CertificateError, ClientConfig, Error, ServerConfig, SupportedProtocolVersion};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::trust::{Authorities, any_name, certificates, provider};
use super::x509::unsupported_algorithm;
use crate::config::{Settings, TlsMode};

/// See [`Validity::left_if_short`].
const SHORT: Duration = Duration::from_secs(14 * 24 * 3600);

/// The content of the files; `None` if a setting names none.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Files {
    certificate: Option<Vec<u8>>,
    key: Option<Vec<u8>>,
    authorities: Option<Vec<u8>>,
}

impl Files {
    pub(super) fn read(settings: &Settings) -> Result<Self, String> {
        let read = |path: Option<Arc<str>>| {
            path.map(|path| std::fs::read(&*path).map_err(|error| format!("cannot read {path}: {error}"))).transpose()
        };
        Ok(Self {
            certificate: read(settings.tls_cert_file())?,
            key: read(settings.tls_key_file())?,
            authorities: read(settings.tls_ca_cert_file())?,
        })
    }
}

/// What sessions need. A part is `None` if its settings are missing, and then nothing uses it: see `Settings::check`.
pub(super) struct Contexts {
    pub(super) clients: Option<TlsAcceptor>,
    pub(super) admin: Option<TlsAcceptor>,
    pub(super) peers: Option<(TlsAcceptor, TlsConnector)>,
    /// For MIGRATE.
    pub(super) targets: Option<TlsConnector>,
    /// For requests to the admin ports of other members.
    pub(super) https: Option<TlsConnector>,
    /// The validity of this member's certificate.
    pub(super) validity: Option<Validity>,
}

/// The certificate of this member, with any intermediate ones, and its key.
struct Identity {
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
}

impl Contexts {
    pub(super) fn new(settings: &Settings, files: &Files) -> Result<Self, String> {
        let [cert_file, key_file, ca_file] =
            [settings.tls_cert_file(), settings.tls_key_file(), settings.tls_ca_cert_file()]
                .map(Option::unwrap_or_default);
        let roots = files.authorities.as_ref().map(|pem| Authorities::new(pem));
        let roots = roots.transpose().map_err(|why| format!("{ca_file} {why}"))?;
        let identity = match (&files.certificate, &files.key) {
            (Some(certificate), Some(key)) => {
                let mut chain = certificates(certificate).map_err(|why| format!("{cert_file} {why}"))?;
                if let Some(roots) = &roots {
                    roots.complete(&mut chain);
                }
                let key = PrivateKeyDer::from_pem_slice(key)
                    .map_err(|error| format!("{key_file} contains no unencrypted private key: {error}"))?;
                Some(Identity { chain, key })
            }
            _ => None,
        };
        let server = |identity: &Identity, mode: TlsMode, versions| {
            accept(identity, mode, roots.as_ref(), versions).map_err(|error| {
                let why = unsupported_algorithm(&identity.chain[..1]).unwrap_or_else(|| error.to_string());
                format!("cannot use {cert_file} with {key_file}: {why}")
            })
        };
        let (mut clients, mut admin, mut peers, mut targets) = (None, None, None, None);
        if let Some(identity) = &identity {
            admin = Some(server(identity, TlsMode::No, ALL_VERSIONS)?);
            let verified = settings.tls_auth_clients();
            if verified == TlsMode::No || roots.is_some() {
                clients = Some(server(identity, verified, ALL_VERSIONS)?);
            }
            if let Some(roots) = &roots {
                if settings.tls_replication() != TlsMode::No {
                    verify_as_peer(identity, roots).map_err(|error| {
                        format!("other members would refuse {cert_file}: {}", reason(&error, &ca_file))
                    })?;
                }
                let client = |versions| connect(identity, roots, versions).map_err(|error| error.to_string());
                peers = Some((server(identity, TlsMode::Yes, PEER_VERSIONS)?, client(PEER_VERSIONS)?));
                targets = Some(client(ALL_VERSIONS)?);
            }
        }
        let https = roots.map(|roots| roots.https_client()).transpose();
        let https = https.map_err(|error| error.to_string())?.map(TlsConnector::from);
        let validity = identity.and_then(|identity| Validity::of(identity.chain.first()?));
        Ok(Self { clients, admin, peers, targets, https, validity })
    }
}

/// Only this version has a [`Binding`](quorate_raft::Binding) without conditions.
const PEER_VERSIONS: &[&SupportedProtocolVersion] = &[&rustls::version::TLS13];

/// Accepts sessions. `mode`: whether the other side must have a certificate.
fn accept(
    identity: &Identity,
    mode: TlsMode,
    roots: Option<&Authorities>,
    versions: &[&'static SupportedProtocolVersion],
) -> Result<TlsAcceptor, Error> {
    let verifier: Arc<dyn ClientCertVerifier> = match (mode, roots) {
        (TlsMode::No, _) | (_, None) => WebPkiClientVerifier::no_client_auth(),
        (_, Some(roots)) => Arc::new(roots.for_clients(mode == TlsMode::Yes)),
    };
    let config = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(versions)?
        .with_client_cert_verifier(verifier)
        .with_single_cert(identity.chain.clone(), identity.key.clone_key())?;
    Ok(Arc::new(config).into())
}

/// Begins sessions with the certificate of this member. Accepts any name in that of the other side.
fn connect(
    identity: &Identity,
    roots: &Authorities,
    versions: &[&'static SupportedProtocolVersion],
) -> Result<TlsConnector, Error> {
    let mut config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(versions)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(roots.for_any_name()))
        .with_client_auth_cert(identity.chain.clone(), identity.key.clone_key())?;
    config.resumption = Resumption::disabled();
    Ok(Arc::new(config).into())
}

/// Verifies the certificate of this member as other members do, for connections in both directions.
fn verify_as_peer(identity: &Identity, roots: &Authorities) -> Result<(), Error> {
    let (own, intermediates) = identity.chain.split_first().ok_or(Error::NoCertificatesPresented)?;
    let now = UnixTime::now();
    roots.for_any_name().verify_server_cert(own, intermediates, &any_name(), &[], now)?;
    roots.for_clients(true).verify_client_cert(own, intermediates, now)?;
    Ok(())
}

/// Why a certificate is refused, for people.
fn reason(error: &Error, ca_file: &str) -> String {
    match error {
        // With the second error, the name of the authority is right, but not its key.
        Error::InvalidCertificate(CertificateError::UnknownIssuer | CertificateError::BadSignature) => {
            format!("no authority in {ca_file} has signed it")
        }
        Error::InvalidCertificate(CertificateError::Other(why)) => why.to_string(),
        Error::InvalidCertificate(why) => why.to_string(),
        error => error.to_string(),
    }
}

/// When a certificate is valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Validity {
    pub(super) begin: UnixTime,
    pub(super) end: UnixTime,
}

impl Validity {
    /// Reads it from a certificate. rustls returns these times only in errors, so this lets it verify the certificate
    /// long before and long after them. It checks the time first, so the authority does not matter.
    fn of(certificate: &CertificateDer<'static>) -> Option<Self> {
        let verifier = Authorities::of(vec![certificate.clone()]).ok()?.for_any_name();
        let error_at = |seconds| {
            let time = UnixTime::since_unix_epoch(Duration::from_secs(seconds));
            verifier.verify_server_cert(certificate, &[], &any_name(), &[], time).err()
        };
        match (error_at(0)?, error_at(u64::MAX)?) {
            (
                Error::InvalidCertificate(CertificateError::NotValidYetContext { not_before: begin, .. }),
                Error::InvalidCertificate(CertificateError::ExpiredContext { not_after: end, .. }),
            ) => Some(Self { begin, end }),
            _ => None,
        }
    }

    /// The remaining time, if it is less than two weeks and less than a tenth of the whole. Zero if the certificate has
    /// expired.
    pub(super) fn left_if_short(&self, now: UnixTime) -> Option<Duration> {
        let seconds = |from: UnixTime, to: UnixTime| Duration::from_secs(to.as_secs().saturating_sub(from.as_secs()));
        let left = seconds(now, self.end);
        (left < SHORT.min(seconds(self.begin, self.end) / 10)).then_some(left)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rcgen::{CertificateParams, KeyPair, date_time_ymd};

    #[test]
    fn the_end_of_a_certificate_is_near_in_proportion_to_its_validity() {
        let of_days = |days: u64| {
            let mut params = CertificateParams::new(vec!["localhost".to_owned()]).unwrap();
            params.not_before = date_time_ymd(2026, 1, 1);
            params.not_after = params.not_before + days_long(days);
            Validity::of(params.self_signed(&KeyPair::generate().unwrap()).unwrap().der()).unwrap()
        };
        for (days, warns_at) in [(1, 0), (100, 90), (3650, 3636)] {
            let validity = of_days(days);
            let begin = Duration::from_secs(validity.begin.as_secs());
            let left_after = |time| validity.left_if_short(UnixTime::since_unix_epoch(begin + time));
            assert_eq!(left_after(days_long(warns_at)), None, "{days}");
            let second = Duration::from_secs(1);
            assert!(left_after(days_long(days) - second) == Some(second), "{days}");
            assert_eq!(left_after(days_long(days + 1)), Some(Duration::ZERO), "{days}");
            if warns_at > 0 {
                assert_eq!(
                    left_after(days_long(warns_at) + second),
                    Some(days_long(days - warns_at) - second),
                    "{days}"
                );
            }
        }
    }

    fn days_long(days: u64) -> Duration {
        Duration::from_secs(days * 24 * 3600)
    }
}
