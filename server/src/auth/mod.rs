//! Access tokens, independent of the protocol that carries them.

pub mod tokens;
