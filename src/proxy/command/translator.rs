//! Translates a remote command between a client's WebSocket channels and a kubelet's SPDY streams.

use std::time::Duration;

use bytes::BytesMut;
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;

use super::status::{failure_status, translated_status};
use super::{CLOSE, ERROR, RESIZE, STDERR, STDIN, STDOUT};
use crate::Streams;
use crate::frames::{self, BINARY, ClientReader, Piece};
use crate::metrics::BACKENDS;
use crate::pump::{End, MAX_BACKLOG_BYTES, Outcome, Output, Protocol};
use crate::spdy::{self, Kind, StreamOpener};

/// Maximum size of the exit status that a kubelet sends, in bytes.
const MAX_STATUS_BYTES: usize = 64 << 10;
/// The most output that kube-apiserver puts into one message.
const MAX_OUTPUT_BYTES: usize = 32 << 10;
/// The kubelet must accept each stream within this many ping intervals: 30 seconds, as in kube-apiserver.
const MAX_PINGS_UNTIL_ACCEPTED: u32 = 6;

/// A WebSocket channel and its SPDY stream.
struct Channel {
    number: u8,
    stream_type: &'static str,
    stream: u32,
    /// The kubelet writes to this stream, and has not closed it yet.
    expects_output: bool,
}

/// The [`Protocol`] between a `v5.channel.k8s.io` WebSocket client and a SPDY kubelet.
pub struct Translator {
    channels: Vec<Channel>,
    client: ClientReader,
    kubelet: spdy::Decoder,
    /// The channel of the client's current message.
    input_channel: Option<u8>,
    /// Frames for the kubelet. They wait until it has accepted all streams, because it drops earlier data.
    input: BytesMut,
    unaccepted_streams: usize,
    pings_sent: u32,
    /// What the kubelet has written to the error stream.
    status: Vec<u8>,
}

impl Translator {
    pub fn new(streams: Streams) -> Translator {
        let mut channels = Vec::new();
        let mut add = |number, stream_type, is_wanted| {
            if is_wanted {
                // The streams of a SPDY client have the IDs 1, 3, 5 and so on.
                let stream = 2 * channels.len() as u32 + 1;
                channels.push(Channel { number, stream_type, stream, expects_output: !is_input(number) });
            }
        };
        add(ERROR, "error", true);
        add(STDIN, "stdin", streams.stdin);
        add(STDOUT, "stdout", streams.stdout);
        add(STDERR, "stderr", streams.stderr && !streams.tty);
        add(RESIZE, "resize", streams.tty);
        Translator {
            unaccepted_streams: channels.len(),
            channels,
            client: ClientReader::default(),
            kubelet: spdy::Decoder::default(),
            input_channel: None,
            input: BytesMut::new(),
            pings_sent: 0,
            status: Vec::new(),
        }
    }

    fn translate_input(&mut self, piece: &Piece) {
        let mut content = &piece.payload[..];
        if self.input_channel.is_none() {
            self.input_channel = content.split_off_first().copied();
        }
        match (self.input_channel, content) {
            (Some(CLOSE), [number]) => self.queue_input(*number, &[], true),
            (Some(number), [_, ..]) => self.queue_input(number, content, false),
            _ => {}
        }
        if piece.ends_message() {
            self.input_channel = None;
        }
    }

    fn queue_input(&mut self, number: u8, data: &[u8], last: bool) {
        if let Some(channel) = self.channels.iter().find(|channel| channel.number == number && is_input(number)) {
            spdy::write_data(&mut self.input, channel.stream, data, last);
        }
    }

    /// Hands the queued input to the pump, if the kubelet has accepted all streams.
    fn release_input(&mut self, output: &mut Output) {
        if self.unaccepted_streams == 0 {
            output.to_backend.unsplit(std::mem::take(&mut self.input));
        }
    }

    fn translate_output(&mut self, stream: u32, data: &[u8], last: bool, output: &mut Output) {
        let Some(channel) = self.channels.iter_mut().find(|channel| channel.stream == stream) else { return };
        if last {
            channel.expects_output = false;
        }
        match channel.number {
            ERROR if self.status.len() < MAX_STATUS_BYTES => self.status.extend_from_slice(data),
            STDOUT | STDERR => {
                for message in data.chunks(MAX_OUTPUT_BYTES) {
                    frames::write(&mut output.to_client, BINARY, &[&[channel.number], message]);
                }
            }
            _ => {}
        }
    }

    /// Whether the kubelet has ended all output, or has ended the error stream so that no status can arrive.
    fn has_kubelet_ended(&self) -> bool {
        let mut open = self.channels.iter().filter(|channel| channel.expects_output);
        if self.status.is_empty() { !open.any(|channel| channel.number == ERROR) } else { open.next().is_none() }
    }

    /// The kubelet's exit status as JSON, unless the command was interrupted.
    fn exit_status(&self) -> Option<Vec<u8>> {
        if self.status.is_empty() || self.kubelet.is_in_data_frame() {
            return None;
        }
        Some(translated_status(&self.status))
    }
}

fn is_input(channel: u8) -> bool {
    matches!(channel, STDIN | RESIZE)
}

impl Protocol for Translator {
    /// The client's pings end here, and container runtimes reset idle connections. kube-apiserver has the same interval.
    const KEEPALIVE_INTERVAL: Option<Duration> = Some(Duration::from_secs(5));

    fn start(&mut self, output: &mut Output) -> Result<(), End> {
        // An empty message on the lowest output channel tells the client that the connection is established.
        let outputs = self.channels.iter().filter(|channel| channel.expects_output);
        let lowest = outputs.map(|channel| channel.number).min().unwrap_or(ERROR);
        frames::write(&mut output.to_client, BINARY, &[&[lowest]]);

        let mut opener = StreamOpener::new();
        for channel in &self.channels {
            let opened = opener.open(&mut output.to_backend, channel.stream, "streamtype", channel.stream_type);
            opened.map_err(End::BackendFailed)?;
        }
        Ok(())
    }

    fn accepts_input(&self) -> bool {
        self.input.is_empty()
    }

    fn client_sent(&mut self, data: &[u8], output: &mut Output) -> Result<(), End> {
        self.client.push(data);
        // A close frame must not overtake input that still waits for the kubelet.
        while self.accepts_input()
            && let Some(piece) = self.client.next_data(&mut output.to_client)?
        {
            self.translate_input(&piece);
            self.release_input(output);
        }
        Ok(())
    }

    fn backend_sent(&mut self, data: &[u8], output: &mut Output) -> Result<(), End> {
        self.kubelet.push(data);
        while let Some(frame) = self.kubelet.next_frame().map_err(End::BackendFailed)? {
            match frame.kind() {
                Kind::Reply => {
                    self.unaccepted_streams = self.unaccepted_streams.saturating_sub(1);
                    self.release_input(output);
                    // Resume decoding the client frames that were held back.
                    self.client_sent(&[], output)?;
                }
                Kind::Data { stream, last } => self.translate_output(stream, &frame.payload, last, output),
                Kind::Reset { stream } => self.translate_output(stream, &[], true, output),
                // Odd IDs are the replies to our own pings.
                Kind::Ping(id) if id.is_multiple_of(2) && output.to_backend.len() < MAX_BACKLOG_BYTES => {
                    spdy::write_ping(&mut output.to_backend, id);
                }
                Kind::GoAway => return Err(End::BackendClosed),
                Kind::Ping(_) | Kind::Other => {}
            }
            if self.has_kubelet_ended() {
                return Err(End::BackendClosed);
            }
        }
        Ok(())
    }

    fn keep_alive(&mut self, output: &mut Output) -> Result<(), End> {
        let odd_id = (self.pings_sent << 1) | 1;
        spdy::write_ping(&mut output.to_backend, odd_id);
        self.pings_sent = self.pings_sent.wrapping_add(1);

        let accepted_streams = (self.channels.len() - self.unaccepted_streams) as u32;
        if self.unaccepted_streams > 0 && self.pings_sent >= (accepted_streams + 1) * MAX_PINGS_UNTIL_ACCEPTED {
            return Err(End::ConnectFailed("timed out waiting for the kubelet to accept the streams".into()));
        }
        Ok(())
    }

    fn finish(&mut self, end: &End, output: &mut Output) -> Outcome {
        let exit_status = self.exit_status();
        let is_complete = exit_status.is_some();
        BACKENDS.translated.with_label_values(&[if is_complete { "200" } else { "500" }]).inc();

        let status = exit_status.unwrap_or_else(|| failure_status(end));
        frames::write(&mut output.to_client, BINARY, &[&[ERROR], &status]);
        frames::write_close(&mut output.to_client, CloseCode::Normal);
        if is_complete { Outcome::Complete } else { Outcome::FailureReported }
    }
}
