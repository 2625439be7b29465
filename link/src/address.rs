//! The address of a source or a site, and the credentials with which this tenant logs in there.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// The secrets for logging in at another server.
///
/// Invariant: they are in no log entry, backup, log line or response.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Credentials {
    /// The ACL user; `default` if there is none.
    pub user: Option<String>,
    /// Its password.
    pub password: Option<String>,
    /// Certificate authorities in PEM format. With them, the link uses TLS.
    pub authorities: Option<String>,
    /// A client certificate and its key, in PEM format.
    pub identity: Option<String>,
    /// A node that is known only by its IP address may have the certificate of this host. It is the first host name
    /// among the link's addresses.
    #[serde(skip)]
    pub server_name: Option<String>,
}

impl Credentials {
    /// Returns these credentials for a link whose operator has given these addresses, which determine `server_name`.
    pub(crate) fn for_sources(self, sources: &[String]) -> Self {
        let has_tls = self.authorities.is_some();
        let name = sources.iter().filter_map(|source| host_of(source)).find(|host| host.parse::<IpAddr>().is_err());
        Self { server_name: name.filter(|_| has_tls).map(str::to_owned), ..self }
    }
}

impl std::fmt::Debug for Credentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Credentials")
    }
}

/// The parts of `redis[s]://[USER][:PASSWORD@]HOST[:PORT]`.
#[derive(Debug, PartialEq, Eq)]
pub struct Url {
    /// `HOST:PORT`.
    pub address: String,
    /// Whether the scheme asks for TLS.
    pub has_tls: bool,
    /// The user and the password.
    pub credentials: Credentials,
}

impl Url {
    /// Parses a URL, or `HOST[:PORT]`.
    ///
    /// # Errors
    /// If the URL is invalid. The error never quotes the URL, which may contain a password.
    pub fn parse(text: &str) -> Result<Self, &'static str> {
        Self::parse_with(text, None)
    }

    /// Like [`Url::parse`], for a URL whose password may be given separately. In `NAME@HOST`, the name is then the
    /// user.
    ///
    /// # Errors
    /// As [`Url::parse`].
    pub fn parse_with(text: &str, separate_password: Option<&str>) -> Result<Self, &'static str> {
        let (scheme, rest) = text.trim().split_once("://").unwrap_or(("redis", text.trim()));
        let has_tls = match &scheme.to_ascii_lowercase()[..] {
            "redis" | "valkey" => false,
            "rediss" | "valkeys" => true,
            _ => return Err("expected redis://HOST:PORT or rediss://HOST:PORT"),
        };

        let (login, address) = rest.rsplit_once('@').unwrap_or(("", rest));
        // As in redis-cli, a single word is otherwise the password.
        let single_word = if separate_password.is_some() { (login, "") } else { ("", login) };
        let (user, password) = login.split_once(':').unwrap_or(single_word);
        let credentials =
            Credentials { user: percent_decoded(user), password: percent_decoded(password), ..Credentials::default() };

        let (address, db) = address.split_once('/').unwrap_or((address, ""));
        if !matches!(db, "" | "0") {
            return Err("a link copies all databases: remove everything after the port");
        }

        // An IPv6 address without a port ends with a bracket.
        let has_port = address.contains(':') && !address.ends_with(']');
        let address = if has_port { address.to_owned() } else { format!("{address}:6379") };
        host_of(&address).ok_or("the host or the port is invalid")?;
        Ok(Self { address, has_tls, credentials })
    }
}

/// Returns the host in `HOST:PORT`, if both are valid.
pub(crate) fn host_of(address: &str) -> Option<&str> {
    let (host, port) = address.rsplit_once(':')?;
    let host = host.trim_start_matches('[').trim_end_matches(']');

    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b".-_:".contains(&byte);
    let is_host_valid = (1..256).contains(&host.len()) && host.bytes().all(is_allowed);
    let is_port_valid = port.parse::<u16>().is_ok_and(|port| port > 0);
    (is_host_valid && is_port_valid).then_some(host)
}

/// Returns `HOST:PORT`, if both are valid.
pub(crate) fn join_address(host: &str, port: &str) -> Option<String> {
    let address = if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") };
    host_of(&address).is_some().then_some(address)
}

/// Decodes the `%XX` escapes of a part of a URL. Any other `%` stays. Returns `None` for an empty text.
fn percent_decoded(text: &str) -> Option<String> {
    let mut parts = text.split('%');
    let mut bytes = parts.next()?.as_bytes().to_vec();
    for part in parts {
        let escape = part.split_at_checked(2).and_then(|(hex, rest)| Some((u8::from_str_radix(hex, 16).ok()?, rest)));
        match escape {
            Some((byte, rest)) => bytes.extend([byte].iter().chain(rest.as_bytes())),
            None => bytes.extend(b"%".iter().chain(part.as_bytes())),
        }
    }
    (!bytes.is_empty()).then(|| String::from_utf8_lossy(&bytes).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_read_as_redis_cli_reads_them() {
        for (text, address, user, password) in [
            ("redis://a", "a:6379", None, None),
            (" a:1 ", "a:1", None, None),
            ("rediss://:p%40w%@[::1]/0", "[::1]:6379", None, Some("p@w%")),
            ("valkey://ann:p:/@w@a.b:2/", "a.b:2", Some("ann"), Some("p:/@w")),
            ("redis://pw@a", "a:6379", None, Some("pw")),
        ] {
            let Url { address: found, credentials, .. } = Url::parse(text).unwrap();
            assert_eq!(
                (&found[..], credentials.user.as_deref(), credentials.password.as_deref()),
                (address, user, password)
            );
        }
        let user = |text| Url::parse_with(text, Some("pw")).unwrap().credentials.user;
        assert_eq!(
            ["ann@a", "ann:own@a", ":own@a", "a"].map(user),
            [Some("ann".into()), Some("ann".into()), None, None]
        );
        for text in ["http://a", "redis://", "a:0", "a:b", "a b:1", "redis://a/3"] {
            assert!(Url::parse(text).is_err(), "{text}");
        }
    }
}
