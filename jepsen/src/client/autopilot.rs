//! Reads kelson's `/debug/autopilot`. `MemberList` shows a joining member as a voter before its
//! promotion, so only this endpoint tells when a repair is complete.

use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::pin;

use anyhow::Context;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tonic::body::Body;
use tonic::codegen::http::Request;
use tonic::codegen::{Body as _, Service};

use super::Client;

const PATH: &str = "/debug/autopilot";

impl Client {
    /// Returns the IDs of the promoted voters. `plaintext` is the member's address unless it uses
    /// TLS. With authentication, an earlier call must have logged in.
    pub async fn voter_ids(&self, plaintext: Option<SocketAddr>) -> anyhow::Result<Vec<u64>> {
        let body = match plaintext {
            Some(address) => tokio::time::timeout(self.deadline, self.get_over_http1(address)).await??,
            None => tokio::time::timeout(self.deadline, self.get_over_channel()).await??,
        };
        let report: serde_json::Value = serde_json::from_slice(&body)?;
        let mut ids = Vec::new();
        for member in report["members"].as_array().context("the report has no members")? {
            if member["role"] == "voter" {
                ids.push(u64::from_str_radix(member["id"].as_str().context("a member has no ID")?, 16)?);
            }
        }
        Ok(ids)
    }

    /// Uses a separate connection, because plaintext HTTP/2 serves only gRPC.
    async fn get_over_http1(&self, address: SocketAddr) -> anyhow::Result<Vec<u8>> {
        let token = self.login.token().map(|token| format!("token: {token}\r\n")).unwrap_or_default();
        let request = format!("GET {PATH} HTTP/1.1\r\nhost: {address}\r\nconnection: close\r\n{token}\r\n");
        let mut socket = TcpStream::connect(address).await?;
        socket.write_all(request.as_bytes()).await?;
        let mut response = String::new();
        socket.read_to_string(&mut response).await?;
        let (_, body) = response.split_once("\r\n\r\n").context("malformed HTTP response")?;
        Ok(body.as_bytes().to_vec())
    }

    async fn get_over_channel(&self) -> anyhow::Result<Vec<u8>> {
        let mut channel = self.channel.clone();
        poll_fn(|cx| Service::<Request<Body>>::poll_ready(&mut channel, cx)).await?;
        let request = Request::get(PATH).body(Body::empty())?;
        let response = channel.call(request).await?;
        let mut body = pin!(response.into_body());
        let mut bytes = Vec::new();
        while let Some(frame) = poll_fn(|cx| body.as_mut().poll_frame(cx)).await {
            if let Ok(data) = frame?.into_data() {
                bytes.extend_from_slice(&data);
            }
        }
        Ok(bytes)
    }
}
