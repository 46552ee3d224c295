#!/bin/sh
curl --silent --fail --retry 60 --retry-delay 1 --retry-connrefused http://127.0.0.1:8080/health && exit
systemctl status greeter
exit 1
