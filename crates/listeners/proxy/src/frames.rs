//! Finds where frames begin in bytes that pass by, without holding a frame.

use pulsar_proto::proto::base_command::Type;

/// Two sizes, the tag of the command's type, and the type: all peers write it first, and all types fit into a byte. A frame that is
/// written otherwise passes unread, which gains its sender nothing: brokers check for themselves what they are sent.
const HEAD_BYTES: usize = 10;
const TYPE_TAG: u8 = 0x08;

pub(crate) struct Frames {
    /// Those that the proxy reads itself.
    wanted: &'static [Type],
    /// Of the frame that is passing.
    left_bytes: u64,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// So many bytes go to the other side as they are; so many frames begin in them.
    Pass {
        bytes: usize,
        frames: u64,
    },
    /// A wanted frame begins here.
    Take,
    Read,
}

impl Frames {
    pub(crate) fn new(wanted: &'static [Type]) -> Self {
        Self { wanted, left_bytes: 0 }
    }

    /// Whether a frame of the proxy's own may go to the other side now.
    pub(crate) fn is_between(&self) -> bool {
        self.left_bytes == 0
    }

    /// What to do with the bytes that have not passed yet. `needs_gap`: a frame of the proxy's own waits for the end of this one.
    pub(crate) fn step(&mut self, buffer: &[u8], needs_gap: bool) -> Step {
        let (mut bytes, mut frames) = (0, 0);
        loop {
            let part = self.left_bytes.min((buffer.len() - bytes) as u64);
            self.left_bytes -= part;
            bytes += part as usize;
            let Some(&[a, b, c, d, .., tag, kind]) = buffer[bytes..].first_chunk::<HEAD_BYTES>() else { break };
            let is_wanted = tag == TYPE_TAG && self.wanted.iter().any(|wanted| *wanted as i32 == i32::from(kind));
            if bytes > 0 && (is_wanted || needs_gap) {
                break;
            }
            if is_wanted {
                return Step::Take;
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
    fn however_the_bytes_are_cut_wanted_frames_are_taken_and_all_others_pass() {
        let (lookup, ping) = (encoded(CommandLookupTopic::default().into()), encoded(CommandPing::default().into()));
        // Its payload looks like a wanted frame.
        let mut send = BytesMut::new();
        encode_payload_command(CommandSend::default(), lookup.len(), &mut send);
        send.extend_from_slice(&lookup);
        let all = [&lookup[..], &send, &send, &lookup, &lookup, &ping].concat();
        let ends = [send.len(), 2 * send.len(), 2 * send.len() + ping.len()];
        for (piece, needs_gap) in (1..=all.len()).flat_map(|piece| [(piece, false), (piece, true)]) {
            let (mut frames, mut buffer) = (Frames::new(&[Type::Lookup]), BytesMut::new());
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
                        Step::Take if decoder().decode(&mut buffer).unwrap().is_some() => counts.1 += 1,
                        Step::Take | Step::Read => break,
                    }
                }
            }
            assert_eq!((passed, counts), ([&send[..], &send, &ping].concat(), (3, 3)), "pieces of {piece}");
            assert!(if needs_gap { gaps == ends } else { gaps.iter().all(|gap| ends.contains(gap)) }, "{gaps:?}");
        }
    }
}
