//! What is promised to those who have an earlier version: their state and their messages are
//! read, and both versions work together in one cluster.

mod messages;
mod state;
mod together;
