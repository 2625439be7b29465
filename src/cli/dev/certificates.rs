//! Throwaway certificates for `quorate dev --tls`.

use std::path::{Path, PathBuf};

use anyhow::Context;
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    KeyPair, KeyUsagePurpose,
};

/// The files of one certificate, which all members use, and of its authority. The authority's key is never stored, so
/// nobody can issue further certificates.
#[derive(Clone, Debug)]
pub(super) struct Certificates {
    pub(super) authority: PathBuf,
    certificate: PathBuf,
    key: PathBuf,
}

impl Certificates {
    /// Writes them to this directory.
    pub(super) fn create(dir: &Path) -> anyhow::Result<Self> {
        let paths = ["ca.crt", "server.crt", "server.key"].map(|name| dir.join(name));
        let texts = generate().context("cannot create a certificate")?;
        for (path, text) in paths.iter().zip(texts) {
            std::fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))?;
        }
        let [authority, certificate, key] = paths;
        Ok(Self { authority, certificate, key })
    }

    /// The flags of `serve` that use TLS on all ports.
    pub(super) fn arguments(&self) -> Vec<String> {
        let files = [
            ("--tls-cert-file", &self.certificate),
            ("--tls-key-file", &self.key),
            ("--tls-ca-cert-file", &self.authority),
        ];
        let modes = ["--port", "0", "--tls-auth-clients", "no", "--tls-replication", "yes", "--tls-admin", "yes"];
        let files = files.into_iter().flat_map(|(flag, path)| [flag.to_owned(), path.display().to_string()]);
        files.chain(modes.map(str::to_owned)).collect()
    }
}

fn name(common: &str) -> DistinguishedName {
    let mut name = DistinguishedName::new();
    name.push(DnType::CommonName, common);
    name
}

/// Returns the certificate of a new authority, a certificate for this machine, and its key.
fn generate() -> Result<[String; 3], rcgen::Error> {
    let mut params = CertificateParams::new(Vec::new())?;
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    params.distinguished_name = name("quorate dev: authority");
    let authority = CertifiedIssuer::self_signed(params, KeyPair::generate()?)?;
    let mut params = CertificateParams::new(["localhost", "127.0.0.1", "::1"].map(str::to_owned))?;
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    params.use_authority_key_identifier_extension = true;
    params.distinguished_name = name("quorate dev");
    let key = KeyPair::generate()?;
    let certificate = params.signed_by(&key, &authority)?;
    Ok([authority.pem(), certificate.pem(), key.serialize_pem()])
}
