# The broker logs to its standard output; its script sends that to a file. -Dkafka.level raises or lowers it.
Configuration:
  status: error
  Appenders:
    Console:
      name: stdout
      PatternLayout:
        pattern: "%d{ISO8601} %-5p %m (%c{1})%n"
  Loggers:
    Root:
      level: "${sys:kafka.level:-INFO}"
      AppenderRef:
        - ref: stdout
