//! Settings and habits that work on a bridge either work on Weft, or cause a refusal or a warning
//! that names the fix (ADR 97).

mod lab;
mod labels;
mod multicast;
mod ports;
mod rows;
mod table;
mod warnings;
