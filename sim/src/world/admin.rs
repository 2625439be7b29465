//! The admin service on the simulated network, without axum: one request per connection, passed directly to the
//! service.
//!
//! Members that join or form a group use the paths of the real interface. The nemesis sends everything else as the
//! service's own `Request` in JSON.

use std::sync::Arc;
use std::time::Duration;

use quorate::admin::AdminService;
use quorate::cluster::api::extension::{ExtendedRequest, NewMember};
use quorate::cluster::api::{ApiError, Request};
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use crate::plan::TENANT;
use crate::world::machine::Machine;

/// Paths, and the requests that they stand for.
const GETS: [(&str, Request); 2] = [("GET /v1/status ", Request::Status), ("GET /v1/members ", Request::Members)];
const JOIN: &str = "POST /v1/members ";
const REMOVE: &str = "DELETE /v1/members/";

pub async fn serve(port: TcpListener, admin: Arc<AdminService>, machine: Arc<Machine>) {
    while let Ok((stream, _)) = port.accept().await {
        let (admin, machine) = (admin.clone(), machine.clone());
        tokio::spawn(async move {
            let _ = answer(stream, &admin, &machine).await;
        });
    }
}

async fn answer(mut stream: TcpStream, admin: &AdminService, machine: &Machine) -> std::io::Result<()> {
    let Some((head, body)) = read_message(&mut stream).await? else { return Ok(()) };
    let id = head.strip_prefix(REMOVE).and_then(|rest| rest.split(' ').next()?.parse().ok());
    let request = if let Some((_, request)) = GETS.into_iter().find(|(path, _)| head.starts_with(path)) {
        Ok(request.into())
    } else if let Some(id) = id {
        Ok(Request::Remove { id }.into())
    } else if head.starts_with(JOIN) {
        serde_json::from_slice::<NewMember>(&body).map(ExtendedRequest::from)
    } else {
        ExtendedRequest::read(&body)
    };
    let answer = match request {
        Ok(ExtendedRequest { base: request @ (Request::Site(_) | Request::Link(_)), .. })
            if machine.context.plan.has_tenant =>
        {
            let tenant = machine.member.lock().upgrade().and_then(|member| member.tenants.get(TENANT));
            match tenant.and_then(|tenant| tenant.attachments.get::<AdminService>()) {
                Some(admin) => admin.respond(request).await,
                None => Err(ApiError::loading()),
            }
        }
        Ok(request) => admin.respond_extended(request).await,
        Err(error) => Err(ApiError::bad_request(error.to_string(), "")),
    };
    let (status, body) = match answer {
        Ok(value) => (200, value.to_string()),
        Err(error) => (error.status, serde_json::to_string(&error).unwrap_or_default()),
    };
    let text = format!("HTTP/1.1 {status} .\r\ncontent-length: {}\r\n\r\n{body}", body.len());
    stream.write_all(text.as_bytes()).await?;
    stream.flush().await
}

/// Reads the head and the body of a message; `None` if the connection closed before it was complete.
async fn read_message(stream: &mut TcpStream) -> std::io::Result<Option<(String, Vec<u8>)>> {
    let mut bytes = Vec::new();
    loop {
        if let Some(end) = bytes.windows(4).position(|w| w == b"\r\n\r\n") {
            let head = String::from_utf8_lossy(&bytes[..end]).into_owned();
            let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.trim().parse().ok());
            let body = &bytes[end + 4..];
            if body.len() >= length.unwrap_or(0) {
                return Ok(Some((head, body.to_vec())));
            }
        }
        let mut piece = [0; 4096];
        match stream.read(&mut piece).await? {
            0 => return Ok(None),
            read => bytes.extend_from_slice(&piece[..read]),
        }
    }
}

/// Sends a request to the admin service at that address, over the simulated network.
pub async fn ask(address: &str, request: &Request, timeout: Duration) -> Result<Value, String> {
    ask_extended(address, &request.clone().into(), timeout).await
}

/// Like [`ask`], with the further options of a tenant.
pub async fn ask_extended(address: &str, request: &ExtendedRequest, timeout: Duration) -> Result<Value, String> {
    let asked = async {
        let mut stream = TcpStream::connect(address).await?;
        let body = serde_json::to_vec(&request.to_json())?;
        let head = format!("POST / HTTP/1.1\r\ncontent-length: {}\r\n\r\n", body.len());
        stream.write_all(head.as_bytes()).await?;
        stream.write_all(&body).await?;
        stream.flush().await?;
        read_message(&mut stream).await
    };
    match tokio::time::timeout(timeout, asked).await {
        Err(_) => Err("no response in time".into()),
        Ok(Err(error)) => Err(error.to_string()),
        Ok(Ok(None)) => Err("it went away".into()),
        Ok(Ok(Some((head, body)))) if head.starts_with("HTTP/1.1 200") => {
            serde_json::from_slice(&body).map_err(|error| error.to_string())
        }
        Ok(Ok(Some((_, body)))) => match serde_json::from_slice::<ApiError>(&body) {
            Ok(error) => Err(format!("{}: {}", error.code, error.message)),
            Err(error) => Err(error.to_string()),
        },
    }
}
