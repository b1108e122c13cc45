# The binary generates the completions, and queries the agent for names.
WEFT_COMPLETE=fish weft | source
