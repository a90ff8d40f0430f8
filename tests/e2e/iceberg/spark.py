"""Copies the table, as Spark reads it, to Parquet files. Then compacts it, and expires all former snapshots."""

import sys

from pyspark.sql import SparkSession

spark = SparkSession.builder.getOrCreate()
spark.table("c.lake.t").write.parquet(sys.argv[1])
spark.sql("CALL c.system.rewrite_data_files(table => 'lake.t', options => map('rewrite-all', 'true'))")
spark.sql("CALL c.system.expire_snapshots(table => 'lake.t', older_than => TIMESTAMP '2100-01-01 00:00:00')")
