"""Every variable that the user `admin` may set in a session, in MariaDB 10.11 and 11.8, with values to try.

The binlog has DDL as text, with only a few of these variables. So a replica may run it with other values.
"""

from __future__ import annotations

from typing import Any

import pymysql

Values = dict[str, tuple[str, ...]]
"""SQL literals by the name of the variable."""
_CANNOT_SET = {1227, 1238, 1621}
"""The errors for a missing privilege, a read-only variable, and one that is read-only in sessions."""
_SQL_MODES = (
    *("", "ANSI", "TRADITIONAL", "ALLOW_INVALID_DATES", "NO_AUTO_VALUE_ON_ZERO", "NO_BACKSLASH_ESCAPES"),
    *("PAD_CHAR_TO_FULL_LENGTH", "EMPTY_STRING_IS_NULL", "SIMULTANEOUS_ASSIGNMENT", "TIME_ROUND_FRACTIONAL"),
    *("NO_UNSIGNED_SUBTRACTION,REAL_AS_FLOAT", "IGNORE_BAD_TABLE_OPTIONS,NO_DIR_IN_CREATE", "MYSQL40", "ORACLE"),
    "NO_KEY_OPTIONS,NO_TABLE_OPTIONS,NO_FIELD_OPTIONS",
)


def _assign(names: str, *values: object) -> Values:
    return dict.fromkeys(names.split(), tuple(map(repr, values)))


SEMANTIC: Values = {
    **_assign("sql_mode", *_SQL_MODES),
    **_assign("old_mode", "", "ZERO_DATE_TIME_CAST,NO_DUP_KEY_WARNINGS_WITH_IGNORE"),
    **_assign("alter_algorithm old_alter_table", "COPY", "INPLACE"),
    **_assign("auto_increment_increment auto_increment_offset", 2, 7),
    **_assign("identity insert_id last_insert_id rand_seed1 rand_seed2", 5, 4000),
    **_assign("character_set_client character_set_connection character_set_filesystem", "latin1", "binary"),
    **_assign("character_set_database character_set_server", "latin1", "utf8mb3"),
    **_assign("collation_connection collation_database collation_server", "utf8mb4_bin", "latin1_german2_ci"),
    **_assign("default_storage_engine default_tmp_storage_engine storage_engine", "InnoDB", "Aria"),
    **_assign("default_regex_flags", "DOTALL", "UNGREEDY,EXTENDED"),
    **_assign("block_encryption_mode", "aes-256-ecb"),
    **_assign("character_set_collations", "", "utf8mb4=utf8mb4_bin"),
    **_assign("mhnsw_default_distance", "cosine"),
    **_assign("mhnsw_default_m mhnsw_ef_search", 4),
    **_assign("default_week_format", 1, 7),
    **_assign("div_precision_increment", 0, 9),
    **_assign("group_concat_max_len", 4),
    **_assign("max_sort_length", 64),
    **_assign("max_recursive_iterations max_sp_recursion_depth", 3),
    **_assign("sql_select_limit", 2),
    **_assign("lc_time_names", "de_DE", "ja_JP"),
    **_assign("time_zone", "+05:30", "-08:00"),
    **_assign("timestamp", 1_000_000_000.5, 2_000_000_000),
    **_assign("completion_type", "CHAIN"),
    **_assign("transaction_isolation tx_isolation", "READ-UNCOMMITTED", "READ-COMMITTED", "SERIALIZABLE"),
    **_assign("system_versioning_alter_history", "KEEP"),
    **_assign("system_versioning_asof", "2020-01-01 00:00:00"),
    **_assign("innodb_default_encryption_key_id", 1),  # the servers have no other key
    "innodb_ft_user_stopword_table": ("NULL",),  # `statements.py` creates such a table
    **_assign("updatable_views_with_limit", "NO"),
    **_assign(
        """autocommit check_constraint_checks explicit_defaults_for_timestamp foreign_key_checks unique_checks
        innodb_ft_enable_stopword innodb_strict_mode innodb_table_locks standard_compliant_cte sql_quote_show_create""",
        0,
    ),
    **_assign(
        """binlog_alter_two_phase innodb_compression_default innodb_snapshot_isolation keep_files_on_create old
        old_passwords pseudo_slave_mode skip_parallel_replication skip_replication sql_auto_is_null sql_if_exists
        sql_safe_updates system_versioning_insert_history transaction_read_only tx_read_only""",
        1,
    ),
}
"""They can change what a statement stores or logs, or whether it succeeds."""

TUNING: Values = {
    **_assign(
        """big_tables column_compression_zlib_wrap log_queries_not_using_indexes log_slow_admin_statements log_slow_query
        log_slow_slave_statements low_priority_updates profiling query_cache_strip_comments query_cache_wlock_invalidate
        session_track_schema session_track_state_change slow_query_log sql_big_selects sql_buffer_result sql_notes
        sql_warnings tcp_nodelay""",
        0,
        1,
    ),
    **_assign(
        """analyze_sample_percentage aria_repair_threads column_compression_threshold column_compression_zlib_level
        deadlock_search_depth_long deadlock_search_depth_short eq_range_index_dive_limit expensive_subquery_limit
        histogram_size in_predicate_conversion_threshold join_cache_level log_slow_max_warnings
        log_slow_min_examined_row_limit log_slow_query_time log_slow_rate_limit log_warnings long_query_time
        max_error_count max_seeks_for_key max_tmp_tables min_examined_row_limit myisam_repair_threads
        optimizer_extra_pruning_depth optimizer_join_limit_pref_ratio optimizer_max_sel_args optimizer_max_sel_arg_weight
        optimizer_prune_level optimizer_search_depth optimizer_use_condition_selectivity profiling_history_size
        progress_report_time log_slow_always_query_time optimizer_scan_setup_cost optimizer_where_cost""",
        1,
        2,
    ),
    **_assign(
        """analyze_max_length aria_sort_buffer_size bulk_insert_buffer_size deadlock_timeout_long deadlock_timeout_short
        join_buffer_size join_buffer_space_limit max_heap_table_size max_join_size max_length_for_sort_data
        max_rowid_filter_size mrr_buffer_size myisam_sort_buffer_size optimizer_selectivity_sampling_limit
        optimizer_trace_max_mem_size preload_buffer_size query_alloc_block_size query_prealloc_size range_alloc_block_size
        read_buffer_size read_rnd_buffer_size rowid_merge_buff_size sort_buffer_size tmp_disk_table_size
        tmp_memory_table_size tmp_table_size transaction_alloc_block_size transaction_prealloc_size""",
        65_536,
        1_048_576,
    ),
    **_assign("max_delayed_threads max_insert_delayed_threads", 0),
    **_assign("aria_stats_method myisam_stats_method", "nulls_equal", "nulls_ignored"),
    **_assign("character_set_results", "latin1", "binary"),
    **_assign("column_compression_zlib_strategy", "RLE", "HUFFMAN_ONLY"),
    **_assign("histogram_type", "SINGLE_PREC_HB", "JSON_HB"),
    **_assign("lc_messages", "de_DE"),
    **_assign("log_slow_disabled_statements log_slow_filter", "", "admin"),
    **_assign("log_slow_verbosity note_verbosity", "", "explain"),
    **_assign("new_mode optimizer_adjust_secondary_key_costs redirect_url session_track_system_variables", ""),
    **_assign("optimizer_switch", "index_merge=off,semijoin=off", "mrr=on,derived_merge=off"),
    **_assign("optimizer_trace", "enabled=on"),
    **_assign("query_cache_type", "OFF"),  # the servers have no query cache
    **_assign("session_track_transaction_info", "STATE"),
    **_assign("thread_pool_priority", "high", "low"),
    **_assign("use_stat_tables", "NEVER", "PREFERABLY"),
}
"""They should change only plans, buffers, messages and logs. The histories set them too, in case that is wrong."""

LEFT_OUT = {
    "they end a statement or a connection by time or space, so a seed would not repeat": """
        idle_readonly_transaction_timeout idle_transaction_timeout idle_write_transaction_timeout interactive_timeout
        max_session_mem_used max_statement_time max_tmp_session_space_usage net_read_timeout net_retry_count
        net_write_timeout wait_timeout""",
    "the history sets them itself, because one thread drives all sessions": "innodb_lock_wait_timeout lock_wait_timeout",
    "they belong to the commands that control replication": """
        default_master_connection max_relay_log_size sql_slave_skip_counter""",
    "only Galera reads them": """
        wsrep_causal_reads wsrep_dirty_reads wsrep_gtid_seq_no wsrep_osu_method wsrep_retry_autocommit wsrep_sync_wait
        wsrep_trx_fragment_size wsrep_trx_fragment_unit""",
}
"""Names by the reason why no history draws them."""
CLASSIFIED = frozenset({*SEMANTIC, *TUNING, *" ".join(LEFT_OUT.values()).split()})


def list_settable(connection: pymysql.Connection[Any]) -> set[str]:
    """Returns the variables that the user of `connection` may set in a session. Do not use the connection afterwards."""
    cursor = connection.cursor()
    names = set()
    cursor.execute(
        "SELECT LOWER(variable_name) FROM information_schema.system_variables WHERE variable_scope != 'GLOBAL'"
    )
    for (name,) in cursor.fetchall():
        try:
            cursor.execute(f"SET SESSION {name} = @@SESSION.{name}")
        except pymysql.MySQLError as error:
            if error.args[0] in _CANNOT_SET:
                continue
        names.add(name)
    return names
