//! Checks the quorum's production code (ADR 54), with a model checker and with long sequences.

#![cfg(test)]

mod bugs;
mod host;
mod model;
mod properties;
mod ranks;
mod scenarios;
mod sequences;
mod transitions;
