//! Verifies the certificate of the other side against the certificate authorities in a file.
//!
//! The rules are those of rustls, with one addition from OpenSSL: the other side may present the certificate of an
//! authority itself, which is what `openssl req -x509` creates. It must equal a certificate in the file byte for byte,
//! and the handshake proves that the other side has its key. That grants nothing new, because this key can sign any
//! certificate. Its validity, its extended key usage and its host names still apply.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use quorate_raft::Stream;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms, ring};
use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{
    ALL_VERSIONS, CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, Error, OtherError,
    RootCertStore, SignatureScheme,
};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use super::x509::{self, Fields, unsupported_algorithm};

/// The cryptography for all TLS sessions of this process.
#[expect(deprecated, reason = "it lacks post-quantum algorithms, but the one that has them takes minutes to build")]
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}

/// The certificates in a file. The error continues a sentence that begins with the name of the file.
pub(super) fn certificates(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
    match found {
        Ok(found) if found.is_empty() => Err("contains no certificate in PEM format".to_owned()),
        found => found.map_err(|error| format!("is invalid: {error}")),
    }
}

/// For verifiers that must be given a name, and ignore it.
pub(super) fn any_name() -> ServerName<'static> {
    ServerName::IpAddress(IpAddr::from([127, 0, 0, 1]).into())
}

/// The certificate authorities that this process trusts.
#[derive(Clone, Debug)]
pub struct Authorities {
    certificates: Arc<[CertificateDer<'static>]>,
    roots: Arc<RootCertStore>,
    clients: Arc<dyn ClientCertVerifier>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl Authorities {
    /// Reads them from the content of a file.
    ///
    /// # Errors
    /// If it is invalid. The error continues a sentence that begins with the name of the file.
    pub fn new(pem: &[u8]) -> Result<Self, String> {
        Self::of(certificates(pem)?).map_err(|error| format!("is invalid: {error}"))
    }

    pub(super) fn of(certificates: Vec<CertificateDer<'static>>) -> Result<Self, Error> {
        let mut roots = RootCertStore::empty();
        certificates.iter().try_for_each(|certificate| roots.add(certificate.clone()))?;
        let (roots, algorithms) = (Arc::new(roots), provider().signature_verification_algorithms);
        let clients = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider()).build();
        let clients = clients.map_err(|error| Error::General(error.to_string()))?;
        Ok(Self { certificates: certificates.into(), roots, clients, algorithms })
    }

    /// The configuration of a client of admin ports, which verifies the host name.
    ///
    /// # Errors
    /// If the cryptography supports no version of TLS.
    pub fn https_client(&self) -> Result<Arc<ClientConfig>, Error> {
        let verifier = Arc::new(Servers { authorities: self.clone(), verifies_name: true, alias: None });
        let config = ClientConfig::builder_with_provider(provider()).with_protocol_versions(ALL_VERSIONS)?;
        Ok(Arc::new(config.dangerous().with_custom_certificate_verifier(verifier).with_no_client_auth()))
    }

    /// Begins a session with a server that has a certificate for `host`. `identity` holds a client certificate and its
    /// key.
    ///
    /// # Errors
    /// If the identity is invalid, or the handshake fails.
    pub async fn connect(&self, host: &str, identity: Option<&str>, stream: TcpStream) -> io::Result<Stream> {
        self.connect_either([host; 2], identity, stream).await
    }

    /// Like `connect`, for a server whose certificate may name either host. The handshake asks for the first.
    pub async fn connect_either(
        &self,
        [host, alias]: [&str; 2],
        identity: Option<&str>,
        stream: TcpStream,
    ) -> io::Result<Stream> {
        let alias = ServerName::try_from(alias.to_owned()).ok();
        let verifier = Arc::new(Servers { authorities: self.clone(), verifies_name: true, alias });
        let config = ClientConfig::builder_with_provider(provider()).with_protocol_versions(ALL_VERSIONS);
        let config = config.map_err(io::Error::other)?.dangerous().with_custom_certificate_verifier(verifier);
        let config = match identity.map(str::as_bytes) {
            None => config.with_no_client_auth(),
            Some(pem) => {
                let invalid = |why: String| io::Error::other(format!("the client certificate {why}"));
                let key = PrivateKeyDer::from_pem_slice(pem).map_err(|_| invalid("has no key".into()))?;
                config.with_client_auth_cert(certificates(pem).map_err(invalid)?, key).map_err(io::Error::other)?
            }
        };
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        Ok(Stream::Tls(Box::new(TlsConnector::from(Arc::new(config)).connect(name, stream).await?)))
    }

    /// Verifies the certificate of a server, but not the name in it. Members often have addresses that are in no
    /// certificate. That the other side is the right member follows from the shared secret and the
    /// [`Binding`](quorate_raft::Binding). For the targets of MIGRATE, Redis does not verify the name either.
    pub(super) fn for_any_name(&self) -> Servers {
        Servers { authorities: self.clone(), verifies_name: false, alias: None }
    }

    /// Verifies the certificate of a client. Unless it `is_required`, a client may have none.
    pub(super) fn for_clients(&self, is_required: bool) -> Clients {
        Clients { authorities: self.clone(), is_required }
    }

    /// Appends the intermediate certificates of a chain that only the file of the authorities has, as OpenSSL does. The
    /// other side may know only the root.
    pub(super) fn complete(&self, chain: &mut Vec<CertificateDer<'static>>) {
        let mut at = 0;
        while let Some(certificate) = chain.get(at).cloned() {
            for (issuer, fields) in self.issuers_of(&certificate) {
                if fields.issuer != fields.subject && !chain.contains(issuer) {
                    chain.push(issuer.clone());
                }
            }
            at += 1;
        }
    }

    /// The authorities that have the name of a certificate's issuer.
    fn issuers_of(&self, certificate: &[u8]) -> Vec<(&CertificateDer<'static>, Fields<'_>)> {
        let issuer = Fields::of(certificate).map(|fields| fields.issuer);
        let all = self.certificates.iter().filter_map(|authority| Some((authority, Fields::of(authority)?)));
        all.filter(|(_, fields)| Some(fields.subject) == issuer).collect()
    }

    /// Decides about a certificate that rustls has refused. Accepts that of an authority, and explains other errors.
    fn reconsider<'a>(
        &self,
        error: Error,
        certificate: &'a CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        purpose: &[u8],
    ) -> Result<Fields<'a>, Error> {
        let explained = |why: String| -> Error {
            let why: Box<dyn std::error::Error + Send + Sync> = why.into();
            CertificateError::Other(OtherError(why.into())).into()
        };
        match &error {
            // rustls checks the validity before this, and the key usage after it.
            Error::InvalidCertificate(CertificateError::Other(OtherError(cause)))
                if matches!(cause.downcast_ref(), Some(webpki::Error::CaUsedAsEndEntity)) =>
            {
                if !self.certificates.iter().any(|authority| authority[..] == certificate[..]) {
                    let why =
                        "it is the certificate of an authority (CA:TRUE) that is not in the file of the authorities";
                    return Err(explained(why.to_owned()));
                }
                let fields = Fields::of(certificate).filter(|fields| fields.allows(purpose));
                fields.ok_or(CertificateError::InvalidPurpose.into())
            }
            Error::InvalidCertificate(
                CertificateError::UnsupportedSignatureAlgorithmContext { .. }
                | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. },
            ) => {
                let mut involved = Vec::new();
                for presented in std::iter::once(&certificate[..]).chain(intermediates.iter().map(|der| &der[..])) {
                    involved.push(CertificateDer::from(presented));
                    involved.extend(self.issuers_of(presented).into_iter().map(|(issuer, _)| issuer.clone()));
                }
                Err(unsupported_algorithm(&involved).map_or(error, explained))
            }
            _ => Err(error),
        }
    }
}

/// The methods that verify the signatures in a handshake, which both kinds of verifiers have.
macro_rules! verify_signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            rustls::crypto::verify_tls12_signature(message, certificate, signature, &self.authorities.algorithms)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            rustls::crypto::verify_tls13_signature(message, certificate, signature, &self.authorities.algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            self.authorities.algorithms.supported_schemes()
        }
    };
}

/// Verifies the certificates of servers.
#[derive(Debug)]
pub(super) struct Servers {
    authorities: Authorities,
    verifies_name: bool,
    alias: Option<ServerName<'static>>,
}

impl ServerCertVerifier for Servers {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let (Authorities { roots, algorithms, .. }, mut verifies_name) = (&self.authorities, self.verifies_name);
        let parsed = ParsedCertificate::try_from(certificate)?;
        if let Err(error) =
            verify_server_cert_signed_by_trust_anchor(&parsed, roots, intermediates, now, algorithms.all)
        {
            let authority = self.authorities.reconsider(error, certificate, intermediates, x509::SERVER)?;
            // An authority that names no hosts could sign a certificate for any host.
            let names = [x509::ALTERNATIVE_NAMES, x509::NAME_CONSTRAINTS];
            verifies_name &= names.iter().any(|id| authority.extension(id).is_some());
        }
        if verifies_name && self.alias.as_ref().is_none_or(|alias| verify_server_name(&parsed, alias).is_err()) {
            verify_server_name(&parsed, name)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    verify_signatures!();
}

/// Verifies the certificates of clients.
#[derive(Debug)]
pub(super) struct Clients {
    authorities: Authorities,
    is_required: bool,
}

impl ClientCertVerifier for Clients {
    fn client_auth_mandatory(&self) -> bool {
        self.is_required
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.authorities.clients.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.authorities.clients.verify_client_cert(certificate, intermediates, now).or_else(|error| {
            let authority = self.authorities.reconsider(error, certificate, intermediates, x509::CLIENT);
            authority.map(|_| ClientCertVerified::assertion())
        })
    }

    verify_signatures!();
}
