//! Fetches credentials from the agent of a container platform, such as EKS Pod Identity. Only a variable can name its
//! URL.

use std::io::{self, Read};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use serde::Deserialize;

use super::http::{Headers, parse_time, read_token, send, variable};
use super::options::invalid;
use super::signature::{Credentials, Temporary};

/// The addresses at which the agents of ECS and EKS listen, without TLS.
const AGENTS: [IpAddr; 3] = [
    IpAddr::V4(Ipv4Addr::new(169, 254, 170, 2)),
    IpAddr::V4(Ipv4Addr::new(169, 254, 170, 23)),
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x23)),
];
const MAX_RESPONSE_BYTES: u64 = 64 << 10;

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct AgentResponse {
    access_key_id: String,
    secret_access_key: String,
    token: String,
    expiration: String,
}

/// The URL of the agent, if the environment names one.
pub(super) fn agent_url() -> io::Result<Option<String>> {
    match variable("AWS_CONTAINER_CREDENTIALS_FULL_URI") {
        Some(url) if !protects_token(&url) => Err(invalid(
            "AWS_CONTAINER_CREDENTIALS_FULL_URI must be an https:// URL, or an http:// URL of this machine or of the agent of \
             EKS or ECS",
        )),
        url => Ok(url),
    }
}

/// Whether the token stays on this machine, or travels with TLS.
fn protects_token(url: &str) -> bool {
    let Some((scheme, rest)) = url.split_once("://") else { return false };
    let authority = rest.split(['/', '?', '#']).next().unwrap_or_default();
    if authority.is_empty() || authority.contains('@') {
        return false;
    }

    let host = match authority.rsplit_once(':') {
        Some((host, port)) if port.parse::<u16>().is_ok() => host,
        _ => authority,
    };
    let address = host.trim_matches(['[', ']']).parse::<IpAddr>();
    let is_local = host == "localhost" || address.is_ok_and(|ip| ip.is_loopback() || AGENTS.contains(&ip));
    scheme == "https" || (scheme == "http" && is_local)
}

/// Asks the agent, once.
pub(super) fn fetch(url: &str) -> io::Result<Temporary> {
    // The platform rotates the token in the file.
    let token = match variable("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE") {
        Some(file) => Some(read_token(&file)?),
        None => variable("AWS_CONTAINER_AUTHORIZATION_TOKEN"),
    };
    let headers = Headers::from_iter(token.map(|token| ("authorization".to_owned(), token)));
    let response = send("GET", url, &headers, &[])?;

    // The errors quote no body, which may have the token or credentials.
    if response.status != 200 {
        let may_pass = matches!(response.status, 408 | 429 | 500..);
        let kind = if may_pass { io::ErrorKind::ResourceBusy } else { io::ErrorKind::PermissionDenied };
        let text = format!(
            "the agent at AWS_CONTAINER_CREDENTIALS_FULL_URI responds with {}; check the role of the service account",
            response.status
        );
        return Err(io::Error::new(kind, text));
    }
    let no_credentials = || io::Error::other("the agent at AWS_CONTAINER_CREDENTIALS_FULL_URI sent no credentials");
    let body = io::read_to_string(response.body.take(MAX_RESPONSE_BYTES))?;
    let fields: AgentResponse = serde_json::from_str(&body).map_err(|_| no_credentials())?;

    Ok(Temporary {
        expires: parse_time(&fields.expiration).ok_or_else(no_credentials)?,
        credentials: Credentials {
            id: fields.access_key_id,
            secret: fields.secret_access_key,
            token: Some(fields.token),
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Only compares texts, and sends nothing.
    #[test]
    fn a_token_never_leaves_the_machine_without_tls() {
        let agents = AGENTS.map(|ip| format!("http://{}/v1/credentials", std::net::SocketAddr::new(ip, 80)));
        let others = ["http://localhost/", "http://127.0.0.2:8080", "http://[::1]/a", "https://agent.example/a"];
        for url in agents.iter().map(String::as_str).chain(others) {
            assert!(protects_token(url), "{url}");
        }

        for url in [
            "http://agent.example/",
            "http://192.0.2.1:80/",
            "http://localhost.example/",
            "http://localhost:80@agent.example/",
            "http://agent.example?localhost",
            "ftp://localhost/",
            "localhost",
        ] {
            assert!(!protects_token(url), "{url}");
        }
    }
}
