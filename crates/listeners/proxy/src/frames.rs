//! Finds the frame boundaries in a relayed byte stream without buffering whole frames.

use pulsar_proto::proto::base_command::Type;

/// The bytes needed to identify a frame: two sizes, the tag of the command's type field, and the type. All peers write
/// that field first, and all types fit into one byte. A frame that is encoded differently is relayed without
/// inspection, which gains its sender nothing, because brokers check what they receive.
const HEAD_BYTES: usize = 10;
const TYPE_TAG: u8 = 0x08;

/// Tracks the position within the frames of one direction, and detects the frames that the proxy intercepts.
pub(crate) struct FrameScanner {
    /// The types of the frames that the proxy decodes itself.
    intercepted: &'static [Type],
    /// The bytes that remain of the frame that is being relayed.
    left_bytes: u64,
}

/// The next action of the relay on its buffer.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Relay the next `bytes` bytes unchanged; `frames` frames start within them.
    Pass { bytes: usize, frames: u64 },
    /// An intercepted frame starts here and must be decoded.
    Intercept,
    /// More bytes must be read first.
    Read,
}

impl FrameScanner {
    pub(crate) fn new(intercepted: &'static [Type]) -> Self {
        Self { intercepted, left_bytes: 0 }
    }

    /// Returns whether the stream is between two frames, so that the proxy may insert one of its own.
    pub(crate) fn is_between(&self) -> bool {
        self.left_bytes == 0
    }

    /// Decides what to do with the bytes in `buffer` that are not relayed yet. `needs_gap` means that a frame of the
    /// proxy's own is waiting for the end of the current one.
    pub(crate) fn step(&mut self, buffer: &[u8], needs_gap: bool) -> Step {
        let (mut bytes, mut frames) = (0, 0);
        loop {
            let part = self.left_bytes.min((buffer.len() - bytes) as u64);
            self.left_bytes -= part;
            bytes += part as usize;
            let Some(&[a, b, c, d, .., tag, kind]) = buffer[bytes..].first_chunk::<HEAD_BYTES>() else { break };
            let is_intercepted =
                tag == TYPE_TAG && self.intercepted.iter().any(|wanted| *wanted as i32 == i32::from(kind));
            if bytes > 0 && (is_intercepted || needs_gap) {
                break;
            }
            if is_intercepted {
                return Step::Intercept;
            }
            self.left_bytes = 4 + u64::from(u32::from_be_bytes([a, b, c, d]));
            frames += 1;
        }
        if bytes == 0 { Step::Read } else { Step::Pass { bytes, frames } }
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use pulsar_proto::frame::encode_payload_command;
    use pulsar_proto::proto::{CommandLookupTopic, CommandPing, CommandSend};

    use super::*;
    use crate::link::{decoder, encoded};

    #[test]
    fn only_intercepted_frames_are_taken_however_the_bytes_are_split() {
        let (lookup, ping) = (encoded(CommandLookupTopic::default().into()), encoded(CommandPing::default().into()));
        // The payload of this frame looks like an intercepted frame.
        let mut send = BytesMut::new();
        encode_payload_command(CommandSend::default(), lookup.len(), &mut send);
        send.extend_from_slice(&lookup);
        let all = [&lookup[..], &send, &send, &lookup, &lookup, &ping].concat();
        let ends = [send.len(), 2 * send.len(), 2 * send.len() + ping.len()];
        for (piece, needs_gap) in (1..=all.len()).flat_map(|piece| [(piece, false), (piece, true)]) {
            let (mut frames, mut buffer) = (FrameScanner::new(&[Type::Lookup]), BytesMut::new());
            let (mut passed, mut gaps, mut counts) = (Vec::new(), Vec::new(), (0, 0));
            for piece in all.chunks(piece) {
                buffer.extend_from_slice(piece);
                loop {
                    match frames.step(&buffer, needs_gap) {
                        Step::Pass { bytes, frames: begun } => {
                            passed.extend_from_slice(&buffer.split_to(bytes));
                            gaps.extend(frames.is_between().then_some(passed.len()));
                            counts.0 += begun;
                        }
                        Step::Intercept if decoder().decode(&mut buffer).unwrap().is_some() => counts.1 += 1,
                        Step::Intercept | Step::Read => break,
                    }
                }
            }
            assert_eq!((passed, counts), ([&send[..], &send, &ping].concat(), (3, 3)), "pieces of {piece}");
            assert!(if needs_gap { gaps == ends } else { gaps.iter().all(|gap| ends.contains(gap)) }, "{gaps:?}");
        }
    }
}
