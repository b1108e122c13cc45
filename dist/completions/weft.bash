# The binary generates the completions, and queries the agent for names.
source <(WEFT_COMPLETE=bash weft)
