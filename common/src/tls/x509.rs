//! Reads those fields of a certificate (RFC 5280, section 4.1) that rustls does not return. It verifies nothing.

use rustls::pki_types::CertificateDer;

/// Tags of the optional fields in a certificate.
const VERSION: u8 = 0xa0;
const EXTENSIONS: u8 = 0xa3;

/// The tag of a URI among the alternative names.
const URI: u8 = 0x86;
/// The object identifier of the common name.
const COMMON_NAME: &[u8] = b"\x55\x04\x03";

/// Object identifiers of extensions, in DER.
pub(super) const ALTERNATIVE_NAMES: &[u8] = b"\x55\x1d\x11";
pub(super) const NAME_CONSTRAINTS: &[u8] = b"\x55\x1d\x1e";
const EXTENDED_KEY_USAGE: &[u8] = b"\x55\x1d\x25";
/// Object identifiers of extended key usages.
pub(super) const SERVER: &[u8] = b"\x2b\x06\x01\x05\x05\x07\x03\x01";
pub(super) const CLIENT: &[u8] = b"\x2b\x06\x01\x05\x05\x07\x03\x02";

/// Algorithms of keys and signatures that OpenSSL has and `ring` lacks, by the start of their object identifiers.
const UNSUPPORTED: &[(&[u8], &str)] = &[
    (b"\x2b\x81\x04\x00\x23", "the curve P-521"),
    (b"\x2b\x81\x04\x00\x21", "the curve P-224"),
    (b"\x2b\x81\x04\x00\x0a", "the curve secp256k1"),
    (b"\x2b\x24\x03\x03\x02\x08", "a Brainpool curve"),
    (b"\x2b\x65\x71", "Ed448"),
    (b"\x2a\x86\x48\xce\x38\x04\x01", "DSA"),
    (b"\x2a\x86\x48\xce\x3d\x04\x03\x04", "ECDSA with SHA-512"),
    (b"\x2a\x86\x48\xce\x3d\x04\x01", "ECDSA with SHA-1"),
    (b"\x2a\x86\x48\x86\xf7\x0d\x01\x01\x05", "RSA with SHA-1"),
];

/// The tag and the content of each value in a DER sequence, up to the first malformed one.
fn values(mut rest: &[u8]) -> impl Iterator<Item = (u8, &[u8])> {
    std::iter::from_fn(move || {
        let ([tag, first], after) = rest.split_first_chunk()?;
        let (length, after) = match *first {
            0..=0x7f => (usize::from(*first), after),
            0x81..=0x83 => {
                let (digits, after) = after.split_at_checked(usize::from(first & 0x7f))?;
                (digits.iter().fold(0, |length, digit| length << 8 | usize::from(*digit)), after)
            }
            _ => return None,
        };
        let (content, after) = after.split_at_checked(length)?;
        rest = after;
        Some((*tag, content))
    })
}

fn contents(sequence: &[u8]) -> impl Iterator<Item = &[u8]> {
    values(sequence).map(|(_, content)| content)
}

/// Parts of a certificate, in DER.
pub(super) struct Fields<'a> {
    pub(super) issuer: &'a [u8],
    pub(super) subject: &'a [u8],
    signature_algorithm: &'a [u8],
    key_algorithm: &'a [u8],
    extensions: &'a [u8],
}

impl<'a> Fields<'a> {
    pub(super) fn of(certificate: &'a [u8]) -> Option<Self> {
        let signed = contents(contents(certificate).next()?).next()?;
        let mut fields = values(signed).skip_while(|(tag, _)| *tag == VERSION);
        let mut after = |skipped| fields.nth(skipped).map(|(_, content)| content);
        // The serial number and the validity are skipped.
        let (signature_algorithm, issuer, subject, key) = (after(1)?, after(0)?, after(1)?, after(0)?);
        let extensions = match fields.find(|(tag, _)| *tag == EXTENSIONS) {
            Some((_, extensions)) => contents(extensions).next()?,
            None => &[],
        };
        Some(Self { issuer, subject, signature_algorithm, key_algorithm: contents(key).next()?, extensions })
    }

    /// The value of the extension with this object identifier.
    pub(super) fn extension(&self, id: &[u8]) -> Option<&'a [u8]> {
        contents(contents(self.extensions).find(|extension| contents(extension).next() == Some(id))?).last()
    }

    /// The first common name of the subject.
    pub(super) fn common_name(&self) -> Option<&'a [u8]> {
        let mut attributes = contents(self.subject).flat_map(contents);
        contents(attributes.find(|attribute| contents(attribute).next() == Some(COMMON_NAME))?).nth(1)
    }

    /// The URIs among the alternative names.
    pub(super) fn uris(&self) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        let names = self.extension(ALTERNATIVE_NAMES).into_iter().flat_map(contents).flat_map(values);
        names.filter(|(tag, _)| *tag == URI).map(|(_, uri)| uri)
    }

    /// Whether the certificate may serve this purpose: [`SERVER`] or [`CLIENT`].
    pub(super) fn allows(&self, purpose: &[u8]) -> bool {
        self.extension(EXTENDED_KEY_USAGE)
            .is_none_or(|usages| contents(usages).flat_map(contents).any(|usage| usage == purpose))
    }
}

/// An error that names an unsupported algorithm of these certificates. Keys come first, because the algorithm of a
/// signature usually follows from the key of the issuer.
pub(super) fn unsupported_algorithm(certificates: &[CertificateDer<'_>]) -> Option<String> {
    let all = || certificates.iter().filter_map(|certificate| Fields::of(certificate));
    let algorithms = all().map(|fields| fields.key_algorithm).chain(all().map(|fields| fields.signature_algorithm));
    let (_, name) =
        algorithms.flat_map(contents).find_map(|id| UNSUPPORTED.iter().find(|(start, _)| id.starts_with(start)))?;
    Some(format!(
        "the certificate or its authority uses {name}, which Quorate does not support: use RSA, P-256, P-384 or Ed25519, \
         with SHA-256 or SHA-384"
    ))
}
