//! A tenant that is busy or held back does not delay another.
