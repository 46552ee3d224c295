#!/bin/sh
id greeter >/dev/null 2>&1 || useradd --system greeter
