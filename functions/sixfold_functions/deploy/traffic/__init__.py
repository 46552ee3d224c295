"""Load balancers: takes instances out of HAProxy's traffic and puts them back."""
