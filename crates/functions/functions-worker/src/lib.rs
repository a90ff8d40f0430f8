//! The functions worker: its REST API, metadata and assignments.
