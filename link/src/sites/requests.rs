//! The requests of operators about a site, as the admin API carries them, and the checks of their fields.

use quorate_keyspace::sites::{Site, Sites};
use serde::{Deserialize, Serialize};

use super::refused;
use crate::address::{Credentials, host_of};
use crate::error::Result;
use crate::site_status::SiteView;

/// The secret that all sites of a tenant share.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Token(pub String);

impl std::fmt::Debug for Token {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Token")
    }
}

/// A request about the tenant's site.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SiteRequest {
    /// Return its state.
    Status,
    /// Become the first site.
    Create(NewSite),
    /// Join existing sites.
    Join(NewSite),
    /// Replace its addresses and credentials.
    Set(Reach),
    /// Remove another site.
    Remove(RemoveSite),
    /// Become an ordinary tenant.
    Leave(Leave),
    /// Compare some keys with a peer.
    Verify(crate::site_verify::Cursor),
    /// Exchange addresses with a peer that has moved.
    Reconnect(Reconnect),
}

/// Where to find peers whose listed addresses no longer work.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Reconnect {
    /// `HOST:PORT` of some of their members.
    pub via: Vec<String>,
}

/// A site that is about to be created, or to join.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct NewSite {
    /// Its name.
    pub name: String,
    /// `HOST:PORT` at which other sites reach its members.
    pub addresses: Vec<String>,
    /// How it logs in at the other sites.
    pub credentials: Credentials,
    /// The token. The first site gets a random one by default.
    pub token: Option<Token>,
    /// To join: `HOST:PORT` of some members of an existing site.
    pub via: Vec<String>,
}

/// New addresses and credentials of a site.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Reach {
    /// See [`NewSite::addresses`].
    pub addresses: Vec<String>,
    /// See [`NewSite::credentials`].
    pub credentials: Credentials,
}

/// Which site to remove.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RemoveSite {
    /// Its name.
    pub name: String,
}

/// How a site leaves.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Leave {
    /// Do not wait until a peer has all writes.
    pub force: bool,
}

/// The result of [`Links::create_site`](crate::Links::create_site).
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Created {
    /// Other sites need it to join.
    pub token: Token,
    /// The new site.
    pub site: SiteView,
}

/// Checks the addresses of `what`. The error does not quote them, because a URL may contain a password.
pub(super) fn check_address_list(addresses: &[String], what: &str) -> Result<()> {
    let are_valid = (1..=32).contains(&addresses.len()) && addresses.iter().all(|address| host_of(address).is_some());
    if are_valid { Ok(()) } else { refused(format!("{what} needs 1 to 32 addresses, each as HOST:PORT")) }
}

impl NewSite {
    /// Checks the name, the token and the addresses.
    pub(super) fn check(&self) -> Result<()> {
        let is_plain = |text: &str| text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
        if !(1..=64).contains(&self.name.len()) || !is_plain(&self.name) {
            return refused("the name of a site needs 1 to 64 letters, digits, '-', '_' or '.'");
        }
        if self.token.as_ref().is_some_and(|Token(token)| !(16..=128).contains(&token.len()) || !is_plain(token)) {
            return refused(
                "a token has 16 to 128 letters, digits, '-', '_' or '.': use the one that 'site create' printed",
            );
        }
        check_address_list(&self.addresses, "a site")
    }

    /// Returns whether an earlier attempt of this request has made the tenant this site.
    pub(super) fn describes(&self, sites: &Sites) -> bool {
        let is_same = |own: &Site| own.name == self.name && own.addresses == self.addresses && !own.is_removed;
        let has_same_token = self.token.as_ref().is_none_or(|Token(token)| sites.has_token(token.as_bytes()));
        sites.get(sites.own()).is_some_and(is_same) && has_same_token
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_is_checked_without_showing_its_secrets() {
        let (token, addresses) = (Some(Token("secret-secret-secret".into())), vec!["eu1:7100".into()]);
        let credentials = Credentials { password: Some("secret".into()), ..Credentials::default() };
        let good = NewSite { name: "eu".into(), addresses, credentials, token, via: Vec::new() };
        assert_eq!(good.check(), Ok(()));
        assert!(!format!("{good:?}").contains("secret"));
        for bad in [
            NewSite { name: "e,u".into(), ..good.clone() },
            NewSite { name: String::new(), ..good.clone() },
            NewSite { addresses: Vec::new(), ..good.clone() },
            NewSite { addresses: vec!["sync:secret@eu1:7100".into()], ..good.clone() },
            NewSite { token: Some(Token("secret".into())), ..good.clone() },
        ] {
            assert!(!bad.check().unwrap_err().to_string().contains("secret"));
        }
    }
}
