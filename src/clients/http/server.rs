//! A blocking HTTP/1.1 server with optional TLS: one thread per connection, one request per
//! connection. [`crate::admission`] enforces the limits.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener};
use std::sync::Arc;
use std::thread::Builder;
use std::time::Duration;

use dlc_client::Client;
use rustls::{ServerConfig, ServerConnection, StreamOwned};

use crate::admission::{INITIAL_TIMEOUT, STALL_MAX, Slot, Slots};
use crate::auth::{self, Clearance, ConnectionInfo};
use crate::gallery::Gallery;
use crate::jobs::{self, JobRoute, TableRequest};
use crate::message::{ChunkedBody, HeadError, Method, Request, Response, read_head};
use crate::routes::{CommandRunner, Routes};
use crate::{HttpError, assets, openapi};

/// The size of each read from a request body, in bytes.
const READ_CHUNK_BYTES: usize = 64 << 10;
/// The size of each write of a response body, in bytes.
const WRITE_CHUNK_BYTES: usize = 8 << 10;
/// How long to drain the socket after the response (a lingering close).
const LINGER_TIME: Duration = Duration::from_millis(500);
/// The first byte of a TLS connection: the record type `handshake`.
const TLS_HANDSHAKE: u8 = 22;

/// The response to a request, either buffered or streamed.
enum Answer {
    Buffered(Response),
    /// A job's table, which is streamed because it may not fit into memory.
    Table(TableRequest),
}

struct Server {
    /// The TLS configuration. `None` if the server listens on loopback only.
    tls: Option<Arc<ServerConfig>>,
    /// The read-only endpoints.
    routes: Routes,
    /// A client of this node, which each request clones.
    client: Client,
    gallery: Gallery,
    /// The open connections. Each holds a slot, which enforces its deadline.
    slots: Slots,
}

/// Spawns the accept thread, `http`. With `tls`, remote clients must use HTTPS; local ones may
/// still use plain HTTP on the same port.
pub(crate) fn start(
    listener: TcpListener,
    tls: Option<Arc<ServerConfig>>,
    client: Client,
    commands: CommandRunner,
) -> io::Result<()> {
    let server = Arc::new(Server {
        tls,
        routes: Routes::new(client.clone(), commands),
        client,
        gallery: Gallery::new(),
        slots: Slots::default(),
    });
    Builder::new().name("http".into()).spawn(move || server.accept(&listener)).map(drop)
}

impl Server {
    fn accept(self: Arc<Server>, listener: &TcpListener) {
        for stream in listener.incoming() {
            match stream.map(|stream| self.slots.acquire(stream)) {
                Ok(Some(slot)) => {
                    let server = self.clone();
                    // If no thread can be spawned, shed load by dropping the connection.
                    let _ = Builder::new()
                        .name("http-client".into())
                        .spawn(move || server.serve(&slot));
                }
                // The server is full of requests that are being handled, so drop the connection.
                Ok(None) => {}
                // Probably out of file descriptors.
                Err(_) => std::thread::sleep(Duration::from_millis(100)),
            }
        }
    }

    /// Serves one connection. Fails if the client disconnects or is too slow.
    fn serve(&self, slot: &Slot) -> io::Result<()> {
        let local = slot.stream.local_addr()?;
        let peer = slot.stream.peer_addr()?.ip();
        let is_local_peer = peer.to_canonical().is_loopback() || peer == local.ip();
        let info = ConnectionInfo {
            is_loopback_only: self.tls.is_none(),
            is_confidential: is_local_peer,
            port: local.port(),
        };
        if let Some(tls) = self.tls.clone()
            && slot.peek()? == TLS_HANDSHAKE
        {
            let connection = ServerConnection::new(tls).map_err(io::Error::other)?;
            let mut stream = StreamOwned::new(connection, slot);
            self.handle_request(
                &mut stream,
                slot,
                ConnectionInfo { is_confidential: true, ..info },
            )?;
            stream.conn.send_close_notify();
            stream.flush()?;
        } else {
            self.handle_request(&mut { slot }, slot, info)?;
        }
        // Closing with unread data would send a TCP reset, and the client could lose the response.
        slot.stream.shutdown(Shutdown::Write)?;
        slot.set_timeout(Some(LINGER_TIME));
        io::copy(&mut { slot }, &mut io::sink()).map(drop)
    }

    fn handle_request(
        &self,
        stream: &mut (impl Read + Write),
        slot: &Slot,
        info: ConnectionInfo,
    ) -> io::Result<()> {
        let mut body = Vec::new();
        let request = match read_head(stream, &mut body) {
            Ok(request) => Ok(request),
            Err(HeadError::Rejected(response)) => Err(response),
            Err(HeadError::Io(error)) => return Err(error),
        };
        let is_head = request.as_ref().is_ok_and(|request| request.method == Method::Head);
        let answer = request.and_then(|request| {
            let clearance = auth::authorize(self.client.keyring(), &request, info)?;
            if request.method == Method::Post && request.path == ["api", "jobs"] {
                self.read_body(stream, slot, &request, &mut body)?;
            }
            // The time that the cluster needs to answer must not count against the client.
            slot.set_timeout(None);
            self.answer(&request, body, info.port, clearance).map_err(Response::from)
        });
        let response = match answer {
            Ok(Answer::Buffered(response)) | Err(response) => response,
            Ok(Answer::Table(table)) => match table.open(&mut self.client.clone()) {
                Ok(table) => {
                    let mut output = StallLimited { stream, slot };
                    let head = Response::table_head(table.content_type(), table.summary());
                    output.write_all(head.as_bytes())?;
                    return if is_head {
                        Ok(())
                    } else {
                        table.write(ChunkedBody(output))?.finish()
                    };
                }
                Err(error) => error.into(),
            },
        };
        slot.set_timeout(Some(INITIAL_TIMEOUT));
        stream.write_all(response.head().as_bytes())?;
        if is_head {
            return Ok(());
        }
        for chunk in response.body.chunks(WRITE_CHUNK_BYTES) {
            stream.write_all(chunk)?;
            slot.extend_deadline(chunk.len());
        }
        Ok(())
    }

    fn answer(
        &self,
        request: &Request,
        body: Vec<u8>,
        port: u16,
        clearance: Clearance,
    ) -> Result<Answer, HttpError> {
        let client = &mut self.client.clone();
        let json = |value| Response::json(200, &value);
        let response = match (JobRoute::of(request)?, request.method) {
            (Some(JobRoute::Results(table)), _) => return Ok(Answer::Table(table)),
            (Some(JobRoute::Submit), _) => json(jobs::submit(client, request, &body)?),
            (Some(JobRoute::List), _) => json(jobs::list(client)?),
            (Some(JobRoute::Status(job)), _) => json(jobs::status(client, job)?),
            (Some(JobRoute::Control(job, control)), _) => {
                json(jobs::control(client, job, control)?)
            }
            (Some(JobRoute::Gallery(job, query)), _) => {
                json(self.gallery.describe(client, job, &query)?)
            }
            (Some(JobRoute::Image(job, row, size)), _) => {
                let jpeg = self.gallery.image(client, job, &row, size)?;
                Response::new(200, "image/jpeg", jpeg)
            }
            (None, Method::Post) => {
                let reason = "no such endpoint: POST a model and a dataset to /api/jobs";
                return Err(HttpError::new(404, "not_found", reason));
            }
            (None, Method::Get | Method::Head) => self.get(request, port, clearance),
            (None, Method::Delete) => Response::text(405, "only jobs can be deleted\n"),
        };
        Ok(Answer::Buffered(response))
    }

    fn get(&self, request: &Request, port: u16, clearance: Clearance) -> Response {
        if request.path == ["api", "openapi.json"] {
            return Response::json(200, &openapi::DOCUMENT);
        }
        if request.path == ["api", "proof"] {
            return auth::answer_challenge(self.client.keyring(), port, request);
        }
        assets::respond(&request.path.join("/"))
            .unwrap_or_else(|| self.routes.respond(&request.path, clearance))
    }

    /// Reads the rest of the request body. `body` holds the bytes that arrived with the head.
    fn read_body(
        &self,
        stream: &mut (impl Read + Write),
        slot: &Slot,
        request: &Request,
        body: &mut Vec<u8>,
    ) -> Result<(), Response> {
        let missing_length =
            "the Content-Length header is missing: chunked bodies are not supported\n";
        let length = request.content_length.ok_or_else(|| Response::text(411, missing_length))?;
        let limit = jobs::BODY_BYTES_MAX;
        if length > limit {
            let reason = format!("the body is larger than the limit of {} MiB\n", limit >> 20);
            return Err(Response::text(413, &reason));
        }
        let timed_out = |_| Response::text(408, "the upload timed out: send it again\n");
        if request.expects_continue {
            let written = stream.write_all(b"HTTP/1.1 100 Continue\r\n\r\n");
            written.and_then(|()| stream.flush()).map_err(timed_out)?;
        }
        let mut chunk = vec![0; READ_CHUNK_BYTES];
        let mut count = body.len();
        // The buffer grows as bytes arrive, so a false Content-Length costs no memory.
        while self.slots.admit_body_bytes(slot, count) {
            if body.len() as u64 >= length {
                body.truncate(length as usize);
                return Ok(());
            }
            count = stream.read(&mut chunk).map_err(timed_out)?;
            if count == 0 {
                return Err(Response::text(400, "the connection closed during the upload\n"));
            }
            body.extend_from_slice(&chunk[..count]);
        }
        Err(Response::text(503, "too many submissions at once: send it again\n"))
    }
}

/// A writer that restarts the connection's timeout before each write, so that the time the server
/// needs to produce data does not count against the client.
struct StallLimited<'a, W> {
    stream: &'a mut W,
    slot: &'a Slot,
}

impl<W: Write> Write for StallLimited<'_, W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.slot.set_timeout(Some(STALL_MAX));
        self.stream.write(&bytes[..bytes.len().min(READ_CHUNK_BYTES)])
    }

    fn flush(&mut self) -> io::Result<()> {
        self.stream.flush()
    }
}
