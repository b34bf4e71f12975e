//! Reads a member's HTTP endpoints for the nemeses. `plaintext` is the member's address unless it
//! uses TLS.

use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::pin;

use anyhow::Context;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tonic::body::Body;
use tonic::codegen::http::{Request, StatusCode};
use tonic::codegen::{Body as _, Service};

use super::Client;

impl Client {
    /// Returns true if `/readyz` succeeds in time, or `/health` on a server without `/readyz`.
    pub async fn is_ready(&self, plaintext: Option<SocketAddr>) -> bool {
        let response = match self.http_get("/readyz", plaintext).await {
            Ok((StatusCode::NOT_FOUND, _)) => self.http_get("/health", plaintext).await,
            response => response,
        };
        response.is_ok_and(|(status, _)| status == StatusCode::OK)
    }

    /// Returns the IDs of the promoted voters. `MemberList` cannot tell, because it shows a joining
    /// member as a voter. With authentication, an earlier call must have logged in.
    pub async fn voter_ids(&self, plaintext: Option<SocketAddr>) -> anyhow::Result<Vec<u64>> {
        let (_, body) = self.http_get("/debug/autopilot", plaintext).await?;
        let report: serde_json::Value = serde_json::from_slice(&body)?;
        let mut ids = Vec::new();
        for member in report["members"].as_array().context("the report has no members")? {
            if member["role"] == "voter" {
                ids.push(u64::from_str_radix(member["id"].as_str().context("a member has no ID")?, 16)?);
            }
        }
        Ok(ids)
    }

    /// Returns the value of a gauge without labels from `/metrics`.
    pub async fn gauge(&self, name: &str, plaintext: Option<SocketAddr>) -> anyhow::Result<i64> {
        let (_, body) = self.http_get("/metrics", plaintext).await?;
        let text = String::from_utf8(body)?;
        let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        Ok(value.with_context(|| format!("no metric {name}"))?.parse()?)
    }

    async fn http_get(&self, path: &str, plaintext: Option<SocketAddr>) -> anyhow::Result<(StatusCode, Vec<u8>)> {
        match plaintext {
            Some(address) => tokio::time::timeout(self.deadline, self.get_over_http1(path, address)).await?,
            None => tokio::time::timeout(self.deadline, self.get_over_channel(path)).await?,
        }
    }

    /// Uses a separate connection, because plaintext HTTP/2 serves only gRPC.
    async fn get_over_http1(&self, path: &str, address: SocketAddr) -> anyhow::Result<(StatusCode, Vec<u8>)> {
        let token = self.login.token().map(|token| format!("token: {token}\r\n")).unwrap_or_default();
        let request = format!("GET {path} HTTP/1.1\r\nhost: {address}\r\nconnection: close\r\n{token}\r\n");
        let mut socket = TcpStream::connect(address).await?;
        socket.write_all(request.as_bytes()).await?;
        let mut response = String::new();
        socket.read_to_string(&mut response).await?;
        let (_, body) = response.split_once("\r\n\r\n").context("malformed HTTP response")?;
        let status = response.split(' ').nth(1).context("malformed HTTP status line")?.parse()?;
        Ok((status, body.as_bytes().to_vec()))
    }

    async fn get_over_channel(&self, path: &str) -> anyhow::Result<(StatusCode, Vec<u8>)> {
        let mut channel = self.channel.clone();
        poll_fn(|cx| Service::<Request<Body>>::poll_ready(&mut channel, cx)).await?;
        let request = Request::get(path).body(Body::empty())?;
        let response = channel.call(request).await?;
        let status = response.status();
        let mut body = pin!(response.into_body());
        let mut bytes = Vec::new();
        while let Some(frame) = poll_fn(|cx| body.as_mut().poll_frame(cx)).await {
            if let Ok(data) = frame?.into_data() {
                bytes.extend_from_slice(&data);
            }
        }
        Ok((status, bytes))
    }
}
