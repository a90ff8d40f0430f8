//! What is reclaimed, and when: retention and TTL, also of topics that nobody opens.
