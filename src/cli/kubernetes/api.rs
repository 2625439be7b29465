//! Requests to Kubernetes' API server, from within a pod.

use std::path::Path;
use std::time::Duration;
use std::{env, fs};

use anyhow::{Context, ensure};
use quorate_common::tls::Authorities;
use serde_json::Value;
use ureq::Agent;

/// Where a pod finds the files of its service account.
const ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

/// The nodes, and the objects in the pod's namespace. A path is like `pods/NAME`.
pub(super) struct Api {
    agent: Agent,
    server: String,
    namespace: String,
}

fn account_file(name: &str) -> anyhow::Result<String> {
    fs::read_to_string(Path::new(ACCOUNT).join(name)).with_context(|| format!("cannot read {ACCOUNT}/{name}"))
}

impl Api {
    pub(super) fn of_pod() -> anyhow::Result<Self> {
        let host = env::var("KUBERNETES_SERVICE_HOST").context("this command works only in a pod")?;
        let host = if host.contains(':') { format!("[{host}]") } else { host };
        let server = format!("https://{host}:{}", env::var("KUBERNETES_SERVICE_PORT")?);

        let config = Agent::config_builder().timeout_global(Some(Duration::from_secs(15)));
        let config = config.http_status_as_error(false).proxy(None).max_redirects(0).build();
        let authorities = Authorities::new(account_file("ca.crt")?.as_bytes()).map_err(anyhow::Error::msg)?;
        Ok(Self { agent: authorities.https_agent(config)?, server, namespace: account_file("namespace")? })
    }

    /// Returns null if the object does not exist.
    pub(super) fn get(&self, path: &str) -> anyhow::Result<Value> {
        self.send("GET", path, None, "NotFound")
    }

    /// Leaves an existing object as it is.
    pub(super) fn create(&self, path: &str, object: &Value) -> anyhow::Result<()> {
        self.send("POST", path, Some(object), "AlreadyExists").map(drop)
    }

    pub(super) fn delete(&self, path: &str) -> anyhow::Result<()> {
        self.send("DELETE", path, None, "NotFound").map(drop)
    }

    fn send(&self, method: &str, path: &str, body: Option<&Value>, harmless: &str) -> anyhow::Result<Value> {
        let scope = match path.split_once('/') {
            Some(("nodes", _)) => "api/v1".to_owned(),
            Some(("statefulsets", _)) => format!("apis/apps/v1/namespaces/{}", self.namespace.trim()),
            _ => format!("api/v1/namespaces/{}", self.namespace.trim()),
        };
        let request = ureq::http::Request::builder()
            .method(method)
            .uri(format!("{}/{scope}/{path}", self.server))
            .header("authorization", format!("Bearer {}", account_file("token")?.trim()))
            .header("content-type", "application/json");
        let mut response = match body {
            Some(body) => self.agent.run(request.body(body.to_string())?)?,
            None => self.agent.run(request.body(())?)?,
        };

        let answer: Value = serde_json::from_slice(&response.body_mut().read_to_vec()?)?;
        if answer["reason"] == harmless {
            return Ok(Value::Null);
        }
        ensure!(response.status().is_success(), "Kubernetes refuses {method} {path}: {}", answer["message"]);
        Ok(answer)
    }
}
