//! Sends signals to child processes.

pub use rustix::process::Signal;
use rustix::process::{Pid, WaitId, WaitIdOptions, kill_process, waitid};

/// Sends `signal` to a child. For SIGSTOP, waits until the child has stopped.
pub fn send(child: u32, signal: Signal) {
    let child = Pid::from_raw(i32::try_from(child).unwrap()).unwrap();
    kill_process(child, signal).unwrap_or_else(|error| panic!("{signal:?} to {child:?}: {error}"));
    if signal == Signal::STOP {
        // Delivery is asynchronous, so a thread on another core could still serve a request.
        waitid(WaitId::Pid(child), WaitIdOptions::STOPPED).unwrap();
    }
}
