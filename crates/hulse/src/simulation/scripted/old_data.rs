//! Reading old data: what it costs the disk, and what producers notice of it.
