//! The address of a source, and what a link needs to log in there.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// Secrets. Invariant: they are in no log entry, backup, log line or response.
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
    /// A node that is known only by its IP address may have the certificate of this host. It follows from the link's
    /// addresses.
    #[serde(skip)]
    pub server_name: Option<String>,
}

impl Credentials {
    /// Returns these credentials for a link whose operator has given these addresses, which determine `server_name`.
    pub(crate) fn for_sources(self, sources: &[String]) -> Self {
        let name = sources.iter().filter_map(|source| host_of(source)).find(|host| host.parse::<IpAddr>().is_err());
        Self { server_name: name.filter(|_| self.authorities.is_some()).map(str::to_owned), ..self }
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
    /// What is wrong. It never quotes the text, which may contain a password.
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
        let (address, db) = address.split_once('/').unwrap_or((address, ""));
        if !matches!(db, "" | "0") {
            return Err("a link copies all databases: remove everything after the port");
        }
        let has_port = address.contains(':') && !address.ends_with(']');
        let address = if has_port { address.to_owned() } else { format!("{address}:6379") };
        let credentials =
            Credentials { user: unescaped(user), password: unescaped(password), ..Credentials::default() };
        host_of(&address).ok_or("the host or the port is invalid")?;
        Ok(Self { address, has_tls, credentials })
    }
}

/// The host in `HOST:PORT`, if both are valid.
pub(crate) fn host_of(address: &str) -> Option<&str> {
    let (host, port) = address.rsplit_once(':')?;
    let host = host.trim_start_matches('[').trim_end_matches(']');
    let is_valid =
        (1..256).contains(&host.len()) && host.bytes().all(|c| c.is_ascii_alphanumeric() || b".-_:".contains(&c));
    (is_valid && port.parse::<u16>().ok()? > 0).then_some(host)
}

/// `HOST:PORT`, if both are valid.
pub(crate) fn joined(host: &str, port: &str) -> Option<String> {
    let address = if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") };
    host_of(&address).is_some().then_some(address)
}

fn unescaped(text: &str) -> Option<String> {
    let mut parts = text.split('%');
    let mut bytes = parts.next()?.as_bytes().to_vec();
    for part in parts {
        match part.split_at_checked(2).and_then(|(hex, rest)| Some((u8::from_str_radix(hex, 16).ok()?, rest))) {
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
