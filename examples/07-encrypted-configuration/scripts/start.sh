#!/bin/sh
set -e
systemctl daemon-reload
systemctl enable greeter
systemctl restart greeter
