//! Reads whole configuration files, the examples and the manual. All modules share one program, which is linked once.

mod checked;
mod examples;
mod manual;
