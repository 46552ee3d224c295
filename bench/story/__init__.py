"""`make bench NAME=story`: the commands of docs/web-application.md, under traffic."""
