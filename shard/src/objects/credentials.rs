//! Finds credentials as AWS' own tools do, but never asks an instance metadata service.

use std::path::PathBuf;
use std::time::{Duration, SystemTime};
use std::{fs, io};

use parking_lot::Mutex;

use super::container;
use super::http::{Headers, field, parse, read_token, send, time_field, variable};
use super::options::invalid;
use super::signature::{Credentials, Temporary, query_string};

/// Temporary credentials are replaced this long before they expire.
const MARGIN: Duration = Duration::from_secs(300);

/// Where the credentials come from. Files are read again and again, because their content rotates.
pub(super) enum Source {
    Keys(Credentials),
    WebIdentity { token_file: String },
    Container { url: String },
}

impl Source {
    pub(super) fn find() -> io::Result<Self> {
        if let Some(credentials) = keys(|name| variable(&name.to_uppercase())) {
            return Ok(Self::Keys(credentials));
        }
        if let Some(token_file) = variable("AWS_WEB_IDENTITY_TOKEN_FILE") {
            return Ok(Self::WebIdentity { token_file });
        }
        if let Some(credentials) = keys(profile_value) {
            return Ok(Self::Keys(credentials));
        }
        if let Some(url) = container::agent_url()? {
            return Ok(Self::Container { url });
        }
        Err(invalid(
            "there are no credentials for the store: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, \
             AWS_SHARED_CREDENTIALS_FILE, AWS_WEB_IDENTITY_TOKEN_FILE and AWS_ROLE_ARN, or AWS_CONTAINER_CREDENTIALS_FULL_URI",
        ))
    }

    pub(super) fn credentials(self, now: SystemTime) -> io::Result<Credentials> {
        match self {
            Self::Keys(credentials) => Ok(credentials),
            Self::WebIdentity { token_file } => cached(now, || assume_role(&token_file)),
            Self::Container { url } => cached(now, || container::fetch(&url)),
        }
    }
}

/// Returns the temporary credentials of this process, and fetches new ones shortly before they expire.
fn cached(now: SystemTime, fetch: impl FnOnce() -> io::Result<Temporary>) -> io::Result<Credentials> {
    static LATEST: Mutex<Option<Temporary>> = Mutex::new(None);

    let known = LATEST.lock().clone();
    if let Some(known) = known.as_ref().filter(|known| now + MARGIN < known.expires) {
        return Ok(known.credentials.clone());
    }

    match fetch() {
        Ok(fetched) => Ok(LATEST.lock().insert(fetched).credentials.clone()),
        // The margin lets uploads outlast a restart of the issuer.
        Err(error) => known.filter(|known| now < known.expires).map(|known| known.credentials).ok_or(error),
    }
}

fn keys(get: impl Fn(&str) -> Option<String>) -> Option<Credentials> {
    Some(Credentials {
        id: get("aws_access_key_id")?,
        secret: get("aws_secret_access_key")?,
        token: get("aws_session_token"),
    })
}

pub(super) fn region() -> String {
    let given = variable("AWS_REGION").or_else(|| variable("AWS_DEFAULT_REGION"));
    given.or_else(|| profile_value("region")).unwrap_or_else(|| "us-east-1".to_owned())
}

/// The URL of `S3` or `STS`, unless it is that of AWS.
pub(super) fn endpoint(service: &str) -> Option<String> {
    let given = variable(&format!("AWS_ENDPOINT_URL_{service}")).or_else(|| variable("AWS_ENDPOINT_URL"));
    given.or_else(|| profile_value("endpoint_url")).map(|url| url.trim_end_matches('/').to_owned())
}

/// A value of the chosen profile, from either of its files.
fn profile_value(name: &str) -> Option<String> {
    let profile = variable("AWS_PROFILE").unwrap_or_else(|| "default".to_owned());
    let files = [("AWS_SHARED_CREDENTIALS_FILE", ".aws/credentials"), ("AWS_CONFIG_FILE", ".aws/config")];
    files.into_iter().find_map(|(given, usual)| {
        let file = variable(given).map(PathBuf::from).or_else(|| Some(std::env::home_dir()?.join(usual)))?;
        ini_value(&fs::read_to_string(file).ok()?, &profile, name).map(str::to_owned)
    })
}

fn ini_value<'a>(text: &'a str, profile: &str, name: &str) -> Option<&'a str> {
    let mut section = "";
    text.trim_start_matches('\u{feff}').lines().find_map(|line| {
        if let Some((title, _)) = line.trim().strip_prefix('[').and_then(|rest| rest.split_once(']')) {
            section = title.trim().trim_start_matches("profile ").trim();
        }
        let (_, value) = line.split_once('=').filter(|(key, _)| key.trim().eq_ignore_ascii_case(name))?;
        // No value has a space, but a comment may follow it.
        (section == profile).then_some(value.split_whitespace().next()?.trim_matches('"'))
    })
}

/// Exchanges a web identity token for credentials.
fn assume_role(token_file: &str) -> io::Result<Temporary> {
    let token = read_token(token_file)?;
    let form = query_string(&[
        ("Action", "AssumeRoleWithWebIdentity"),
        ("RoleArn", &variable("AWS_ROLE_ARN").unwrap_or_default()),
        ("RoleSessionName", variable("AWS_ROLE_SESSION_NAME").as_deref().unwrap_or("quorate")),
        ("Version", "2011-06-15"),
        ("WebIdentityToken", &token),
    ]);

    let url = endpoint("STS").unwrap_or_else(|| format!("https://sts.{}.amazonaws.com", region()));
    let headers = Headers::from([("content-type".to_owned(), "application/x-www-form-urlencoded".to_owned())]);
    let text = send("POST", &format!("{url}/"), &headers, form.as_bytes())?.text();
    let text = text.map_err(|error| io::Error::other(format!("cannot use the web identity token: {error}")))?;

    let document = parse(&text)?;
    let [id, secret, token] =
        ["AccessKeyId", "SecretAccessKey", "SessionToken"].map(|name| field(document.root(), name).trim().to_owned());
    let expires =
        time_field(document.root(), "Expiration").ok_or_else(|| io::Error::other("STS sent no credentials"))?;
    Ok(Temporary { credentials: Credentials { id, secret, token: Some(token) }, expires })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn profiles_are_read_as_people_write_them() {
        let text = "\u{feff}[default]\r\n# region = no\r\n REGION=a # mine\r\n\r\n[ profile b ] ; note\nregion = \"b=\"\n[c]\nregion =";
        let found = ["default", "b", "c", "d"].map(|profile| ini_value(text, profile, "region"));
        assert_eq!(found, [Some("a"), Some("b="), None, None]);
    }
}
